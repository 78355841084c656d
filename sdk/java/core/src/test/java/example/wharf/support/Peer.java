package example.wharf.support;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.assertj.core.api.Assertions.assertThat;

import example.wharf.testing.WharfNode;
import java.io.IOException;
import java.util.List;
import java.util.Objects;

/** A program that uses another language's SDK. `check --full` prepares them. */
public enum Peer {
    /** Runs the functions of src/test/python/jobs.py. */
    PYTHON("WHARF_PYTHON"),
    /** Runs src/test/go/jobs.go. */
    GO("WHARF_GO_JOBS");

    private final String variable;

    Peer(String variable) {
        this.variable = variable;
    }

    public Process start(WharfNode node, String... arguments) throws IOException {
        var builder = new ProcessBuilder(Objects.requireNonNull(System.getenv(variable), variable + " is not set"))
                .redirectErrorStream(true);
        if (this == PYTHON) {
            builder.command().add("src/test/python/jobs.py");
        }
        builder.command().addAll(List.of(arguments));
        builder.environment().keySet().removeIf(name -> name.startsWith("WHARF_"));
        builder.environment().put("WHARF_ADDR", node.addr());
        return builder.start();
    }

    public String run(WharfNode node, String... arguments) throws IOException, InterruptedException {
        Process process = start(node, arguments);
        String output = new String(process.getInputStream().readAllBytes(), UTF_8).strip();
        assertThat(process.waitFor()).as(output).isZero();
        return output;
    }
}
