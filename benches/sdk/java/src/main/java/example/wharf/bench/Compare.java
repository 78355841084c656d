package example.wharf.bench;

import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.concurrent.Callable;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicLong;

/** Measures no-op jobs per second, and prints each run. README.md describes the method. */
public final class Compare {
    static final int THREADS = 100;
    private static final int CHUNK = 5000;

    private record Rates(double submit, double work) {}

    private Compare() {}

    public static void main(String[] args) throws Exception {
        Map<String, String> options = new HashMap<>(Map.of("--jobs", "50000", "--runs", "3", "--json", ""));
        for (int i = 0; i < args.length; i += 2) {
            if (i + 1 == args.length
                    || !(args[i].equals("--json") || args[i + 1].matches("[1-9]\\d{0,7}"))
                    || options.replace(args[i], args[i + 1]) == null) {
                System.err.println("usage: run [--jobs N] [--runs N] [--json FILE]");
                System.exit(2);
            }
        }
        Map<String, Callable<Contender>> systems = new LinkedHashMap<>();
        systems.put("Wharf", WharfContender::new);
        systems.put("JobRunr", JobRunrContender::new);
        systems.put("db-scheduler", DbSchedulerContender::new);
        int jobs = Integer.parseInt(options.get("--jobs"));
        List<String> runs = new ArrayList<>();
        for (int round = 0; round <= Integer.parseInt(options.get("--runs")); round++) {
            for (var system : systems.entrySet()) {
                Rates rates = measure(system.getValue(), round == 0 ? Math.min(jobs, 2 * CHUNK) : jobs);
                if (round > 0) { // Round 0 warms up the JIT compiler.
                    String run = String.format(
                            Locale.ROOT,
                            "{\"system\": \"%s\", \"submit\": %.0f, \"work\": %.0f}",
                            system.getKey(),
                            rates.submit(),
                            rates.work());
                    System.out.println(run);
                    runs.add(run);
                }
            }
        }
        if (!options.get("--json").isEmpty()) {
            Files.writeString(Path.of(options.get("--json")), "{\"runs\": " + runs + "}");
        }
        System.exit(0);
    }

    private static Rates measure(Callable<Contender> system, int jobs) throws Exception {
        try (Contender contender = system.call()) {
            long start = System.nanoTime();
            for (int first = 0; first < jobs; first += CHUNK) {
                contender.submit(first, Math.min(first + CHUNK, jobs));
            }
            double submitRate = rate(jobs, start);
            AtomicLong firstJobAt = new AtomicLong();
            CountDownLatch left = new CountDownLatch(jobs);
            contender.startWorker(() -> {
                if (firstJobAt.get() == 0) {
                    firstJobAt.compareAndSet(0, System.nanoTime());
                }
                left.countDown();
            });
            if (!left.await(20, TimeUnit.MINUTES)) {
                throw new TimeoutException(left.getCount() + " jobs have not run");
            }
            while (!contender.isDone()) {
                Thread.sleep(1);
            }
            return new Rates(submitRate, rate(jobs, firstJobAt.get()));
        }
    }

    private static double rate(int jobs, long since) {
        return jobs * 1e9 / (System.nanoTime() - since);
    }
}
