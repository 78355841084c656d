package example.wharf.conformance;

import example.wharf.BulkSubmitException;
import example.wharf.NewJob;
import example.wharf.WharfClient;
import example.wharf.WharfException;
import io.grpc.Server;
import io.grpc.netty.shaded.io.grpc.netty.NettyServerBuilder;
import java.io.IOException;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.util.List;
import java.util.Map;

/** Loads the classes that a submit needs, by sending some to a private server that implements nothing. */
final class WarmUp {
    private WarmUp() {}

    static void run() throws IOException {
        Server server = NettyServerBuilder.forAddress(new InetSocketAddress(InetAddress.getLoopbackAddress(), 0))
                .build()
                .start();
        try (WharfClient client = WharfClient.builder()
                .environment(Map.of())
                .addr("localhost:" + server.getPort())
                .build()) {
            NewJob job = NewJob.of("warm-up", Map.of());
            for (Runnable call : List.<Runnable>of(() -> client.submit(job), () -> client.submitAll(List.of(job)))) {
                try {
                    call.run();
                } catch (WharfException | BulkSubmitException expected) {
                    // The server has no services.
                }
            }
        } finally {
            server.shutdownNow();
        }
    }
}
