package example.wharf.bench;

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.stream.Collectors.joining;

import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Callable;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicLong;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** Times one worker and one producer. README.md describes the method, and ../README.md the requests that it answers. */
public final class Compare {
    static final int THREADS = 100;
    private static final int CHUNK = 5000;
    private static final Pattern REQUEST = Pattern.compile("(work|submit) ([1-9]\\d{0,7}) (.+)");
    private static final Map<String, Callable<Contender>> SYSTEMS = new LinkedHashMap<>();

    static {
        SYSTEMS.put("Wharf", WharfContender::new);
        SYSTEMS.put("JobRunr", JobRunrContender::new);
        SYSTEMS.put("db-scheduler", DbSchedulerContender::new);
    }

    private Compare() {}

    public static void main(String[] args) throws Exception {
        Map<String, String> options = new HashMap<>(Map.of("--jobs", "", "--runs", "1"));
        for (int i = 0; i < args.length; i += 2) {
            if (i + 1 == args.length
                    || !args[i + 1].matches("[1-9]\\d{0,7}")
                    || options.replace(args[i], args[i + 1]) == null) {
                exitWithUsage();
            }
        }
        System.out.println("{\"work\": " + listSystems(THREADS) + ", \"submit\": " + listSystems(1) + "}");
        if (options.get("--jobs").isEmpty()) {
            BufferedReader input = new BufferedReader(new InputStreamReader(System.in, UTF_8));
            for (String line = input.readLine(); line != null; line = input.readLine()) {
                answer(line);
            }
        } else {
            for (int round = 0; round < Integer.parseInt(options.get("--runs")); round++) {
                runEverything(options.get("--jobs"));
            }
        }
        System.exit(0);
    }

    private static void exitWithUsage() {
        System.err.println("usage: run, with lines of PHASE COUNT SYSTEM as input, or run --jobs N [--runs N]");
        System.exit(2);
    }

    private static String listSystems(int concurrency) {
        return SYSTEMS.keySet().stream()
                .map(name -> "\"" + name + "\": " + concurrency)
                .collect(joining(", ", "{", "}"));
    }

    private static void runEverything(String jobs) throws Exception {
        for (String phase : List.of("work", "submit")) {
            for (String system : SYSTEMS.keySet()) {
                answer(String.join(" ", phase, jobs, system));
            }
        }
    }

    private static void answer(String line) throws Exception {
        Matcher request = REQUEST.matcher(line);
        if (!request.matches() || !SYSTEMS.containsKey(request.group(3))) {
            exitWithUsage();
        }
        int jobs = Integer.parseInt(request.group(2));
        long nanos;
        try (Contender contender = SYSTEMS.get(request.group(3)).call()) {
            nanos = request.group(1).equals("submit") ? timeSubmits(contender, jobs) : timeWorker(contender, jobs);
        }
        System.out.println("{\"seconds\": " + nanos / 1e9 + "}");
    }

    private static long timeSubmits(Contender contender, int jobs) throws Exception {
        contender.submitOne(jobs); // This one also connects.
        long start = System.nanoTime();
        for (int number = 0; number < jobs; number++) {
            contender.submitOne(number);
        }
        return System.nanoTime() - start;
    }

    private static long timeWorker(Contender contender, int jobs) throws Exception {
        for (int first = 0; first < jobs; first += CHUNK) {
            contender.submit(first, Math.min(first + CHUNK, jobs));
        }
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
        return System.nanoTime() - firstJobAt.get();
    }
}
