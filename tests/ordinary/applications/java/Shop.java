import com.fasterxml.jackson.annotation.JsonFormat;
import com.fasterxml.jackson.databind.ObjectMapper;
import example.wharf.HandlerOptions;
import example.wharf.JobContext;
import example.wharf.JobHandler;
import example.wharf.NewJob;
import example.wharf.Recurrence;
import example.wharf.WharfClient;
import example.wharf.Worker;
import java.io.IOException;
import java.math.BigDecimal;
import java.net.HttpURLConnection;
import java.net.URI;
import java.time.Duration;
import java.time.LocalDateTime;
import java.util.Map;
import java.util.UUID;

/** The shop in Java. One process both submits and runs jobs, as a Spring service does. */
public final class Shop {
    private static final LocalDateTime ISSUED = LocalDateTime.parse("2027-01-04T09:30:15.123456");
    private static final ObjectMapper JSON = new ObjectMapper();

    record Command(String command, String kind, String job, String group, String key) {}

    record Job(String job) {}

    record Reply(boolean done) {}

    record Payment(
            String job,
            @JsonFormat(pattern = "yyyy-MM-dd HH:mm:ss") LocalDateTime at) {}

    /** An entity, whose version is for optimistic locking. */
    public static final class Invoice {
        public String number;
        public BigDecimal total = new BigDecimal("19.90");
        private int version;

        Invoice save() throws IOException {
            post("save-invoice", number);
            version++;
            return this;
        }
    }

    private Shop() {}

    static Reply post(String action, String job) throws IOException {
        var url = URI.create(System.getenv("PROVIDER") + "/" + action + "/" + job);
        var connection = (HttpURLConnection) url.toURL().openConnection();
        connection.setRequestMethod("POST");
        return JSON.readValue(connection.getInputStream(), Reply.class);
    }

    static Object webhook(Job job, JobContext context) {
        return context.step("notify", Object.class, () -> {
            Reply reply = post("notify", job.job());
            return Map.of("done", reply.done(), "request", new UUID(0, 7));
        });
    }

    static Invoice invoice(Job job, JobContext context) throws IOException {
        var invoice = new Invoice();
        invoice.number = job.job();
        return invoice.save();
    }

    static Payment payment(Payment payment, JobContext context) {
        return context.step("charge", Payment.class, () -> {
            post("charge", payment.job());
            return new Payment(payment.job(), ISSUED);
        });
    }

    static Reply order(Job job, JobContext context) throws IOException {
        try {
            context.call("lookup", NewJob.of("shop", job).kind("lookup"), Reply.class);
        } catch (Exception e) {
            post("apologize", job.job());
        }
        context.step("charge", () -> post("charge", job.job()));
        context.step("pack", () -> post("pack", job.job()));
        return post("ship", job.job());
    }

    static Reply booking(Job job, JobContext context) throws IOException {
        context.undo("refund", () -> post("refund", job.job()));
        context.step("charge", () -> post("charge", job.job()));
        context.sleep("cooling-off", Duration.ofDays(1));
        return post("confirm", job.job());
    }

    static Object export(Job job, JobContext context) {
        context.call("lookup", NewJob.of("shop", job).kind("lookup"), Reply.class);
        context.step("render", () -> {
            try {
                while (!post("render", job.job()).done()) {
                    Thread.sleep(500);
                    if (context.isCancelled()) {
                        throw new InterruptedException();
                    }
                }
            } catch (InterruptedException e) {
                post("abort", job.job());
            }
        });
        return null;
    }

    static JobHandler<Job> posting(String action) {
        return (job, _) -> post(action, job.job());
    }

    static void startWorker(WharfClient client) {
        client.ensureQueue("shop");
        var timeLimit = HandlerOptions.defaults().timeout(Duration.ofSeconds(20));
        Worker.Builder builder = client.newWorker()
                .application("shop")
                .handle("shop", "receipt", Job.class, posting("send"))
                .handle("shop", "lookup", Job.class, posting("lookup"))
                .handle("shop", "thumbnail", Job.class, timeLimit, posting("resize"))
                .handle("shop", "webhook", Job.class, Shop::webhook)
                .handle("shop", "invoice", Job.class, Shop::invoice)
                .handle("shop", "payment", Payment.class, Shop::payment)
                .handle("shop", "order", Job.class, Shop::order)
                .handle("shop", "booking", Job.class, Shop::booking)
                .handle("shop", "export", Job.class, Shop::export);
        String report = System.getenv("REPORT");
        if (report != null) {
            builder.handle("shop", report, byte[].class, (_, context) -> post(report, context.id()));
            builder.recurring(
                    Recurrence.every(Duration.ofSeconds(2)),
                    NewJob.of("shop", null).kind(report));
        }
        Worker worker = builder.start();
        Runtime.getRuntime().addShutdownHook(new Thread(worker::close));
    }

    static String execute(WharfClient client, Command command) {
        if (command.command().equals("cancel")) {
            client.job("shop", command.job()).cancel("the customer has asked for it");
            return "accepted";
        }
        Object payload = command.kind().equals("payment") ? new Payment(command.job(), ISSUED) : new Job(command.job());
        NewJob job = NewJob.of("shop", payload).kind(command.kind()).id(command.job());
        if (command.group() != null) {
            job = job.group(command.group());
        }
        if (command.key() != null) {
            job = job.uniqueKey(command.key());
        }
        return client.submit(job).duplicate() ? "duplicate" : "accepted";
    }

    static void produce(WharfClient client) throws IOException {
        for (String line = IO.readln(); line != null; line = IO.readln()) {
            try {
                IO.println(execute(client, JSON.readValue(line, Command.class)));
            } catch (RuntimeException e) {
                IO.println("refused: " + e.getClass().getSimpleName());
            }
        }
    }

    public static void main() throws IOException {
        WharfClient client = WharfClient.create();
        startWorker(client);
        produce(client);
    }
}
