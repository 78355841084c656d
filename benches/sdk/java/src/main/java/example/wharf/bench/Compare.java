package example.wharf.bench;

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
import java.util.stream.DoubleStream;
import java.util.stream.IntStream;

/** Measures no-op jobs per second, and prints a Markdown table. README.md describes the method. */
public final class Compare {
    static final int THREADS = 100;
    private static final int CHUNK = 5000;

    private record Rates(double submit, double work) {}

    private Compare() {}

    public static void main(String[] args) throws Exception {
        Map<String, Integer> options = new HashMap<>(Map.of("--jobs", 50_000, "--runs", 3));
        for (int i = 0; i < args.length; i += 2) {
            if (i + 1 == args.length
                    || !args[i + 1].matches("[1-9]\\d{0,7}")
                    || options.replace(args[i], Integer.valueOf(args[i + 1])) == null) {
                System.err.println("usage: run [--jobs N] [--runs N]");
                System.exit(2);
            }
        }
        Map<String, Callable<Contender>> systems = new LinkedHashMap<>();
        systems.put("Wharf", WharfContender::new);
        systems.put("JobRunr", JobRunrContender::new);
        systems.put("db-scheduler", DbSchedulerContender::new);
        int jobs = options.get("--jobs");
        Map<String, List<Rates>> results = new LinkedHashMap<>();
        for (int round = 0; round <= options.get("--runs"); round++) {
            for (var system : systems.entrySet()) {
                Rates rates = measure(system.getValue(), round == 0 ? Math.min(jobs, 2 * CHUNK) : jobs);
                System.err.printf(Locale.ROOT, "round %d, %s: %s%n", round, system.getKey(), rates);
                if (round > 0) { // Round 0 warms up the JIT compiler.
                    results.computeIfAbsent(system.getKey(), name -> new ArrayList<>())
                            .add(rates);
                }
            }
        }
        System.out.println(
                "| System | Submitted per second | Completed per second | Wharf's ratio, completed |\n|---|---|---|---|");
        results.forEach((name, runs) -> System.out.printf(
                "| %s | %s | %s | %s |%n",
                name,
                summary("%,.0f", runs.stream().mapToDouble(Rates::submit)),
                summary("%,.0f", runs.stream().mapToDouble(Rates::work)),
                summary(
                        "%.1f",
                        IntStream.range(0, runs.size())
                                .mapToDouble(
                                        run -> results.get("Wharf").get(run).work()
                                                / runs.get(run).work()))));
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

    /** Returns the median and the range. */
    private static String summary(String format, DoubleStream values) {
        double[] sorted = values.sorted().toArray();
        return String.format(
                Locale.ROOT,
                format + " (" + format + " to " + format + ")",
                sorted[sorted.length / 2],
                sorted[0],
                sorted[sorted.length - 1]);
    }
}
