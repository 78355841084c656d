package example.wharf.support;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.assertj.core.api.Assertions.assertThat;

import example.wharf.testing.WharfNode;
import java.io.IOException;
import java.util.List;

/** Runs the functions of src/test/python/jobs.py with the interpreter in WHARF_PYTHON, which has the Python SDK. */
public final class Python {
    private Python() {}

    public static Process start(WharfNode node, String... arguments) throws IOException {
        var builder = new ProcessBuilder(
                        System.getenv().getOrDefault("WHARF_PYTHON", "python3"), "src/test/python/jobs.py")
                .redirectErrorStream(true);
        builder.command().addAll(List.of(arguments));
        builder.environment().keySet().removeIf(name -> name.startsWith("WHARF_"));
        builder.environment().put("WHARF_ADDR", node.addr());
        return builder.start();
    }

    public static String run(WharfNode node, String... arguments) throws IOException, InterruptedException {
        Process process = start(node, arguments);
        String output = new String(process.getInputStream().readAllBytes(), UTF_8).strip();
        assertThat(process.waitFor()).as(output).isZero();
        return output;
    }
}
