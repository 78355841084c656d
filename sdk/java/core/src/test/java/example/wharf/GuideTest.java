package example.wharf;

import static example.wharf.support.Conditions.until;
import static org.assertj.core.api.Assertions.assertThat;

import example.wharf.support.Database;
import example.wharf.testing.WharfExtension;
import example.wharf.testing.WharfNode;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.concurrent.TimeUnit;
import java.util.regex.Pattern;
import org.junit.jupiter.api.Tag;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.extension.ExtendWith;
import org.junit.jupiter.api.io.TempDir;

/** Runs the example of docs/guides/java.md. `check --full` has run the guide's installation, and this is its clone. */
@Tag("full")
@ExtendWith(WharfExtension.class)
class GuideTest {
    private static final Path ROOT = Path.of("../../..").toAbsolutePath().normalize();

    @Test
    @Timeout(value = 20, unit = TimeUnit.MINUTES)
    void theExampleRunsOnSpringBoot3And4(WharfNode node, @TempDir Path directory) throws Exception {
        List<String> blocks = Pattern.compile("```sh\n(.*?)```", Pattern.DOTALL)
                .matcher(Files.readString(ROOT.resolve("docs/guides/java.md")))
                .results()
                .map(match -> match.group(1))
                .toList();
        assertThat(blocks).as("the installation and the example").hasSize(2);
        Path log = directory.resolve("log");
        var shell = new ProcessBuilder()
                .directory(directory.toFile())
                .redirectErrorStream(true)
                .redirectOutput(log.toFile());
        shell.environment().keySet().removeIf(name -> name.startsWith("WHARF_"));
        shell.environment().put("WHARF_ADDR", node.addr());
        shell.environment()
                .merge(
                        "PATH",
                        Path.of(System.getenv("WHARF_BIN")).getParent().toString(),
                        (path, own) -> own + ":" + path);
        Files.createSymbolicLink(directory.resolve("wharf"), ROOT);

        for (String version : List.of("3.5.16", "4.2.1")) {
            String commands = blocks.get(1)
                    .replace("mvn ", "mvn -Dspring-boot.version=" + version + " ")
                    .replace("\njava ", "\nexec java ");
            try (Database database = Database.postgresql()) {
                shell.environment().put("SPRING_DATASOURCE_URL", database.url());
                Process shop =
                        shell.command("bash", "-ec", "rm -rf shop\n" + commands).start();
                try {
                    until(() -> !shop.isAlive() || Files.readString(log).contains("welcomed user 2"));
                } finally {
                    shop.destroy();
                    shop.waitFor();
                }
                assertThat(Files.readString(log))
                        .contains("(v" + version + ")", "rolled back", "welcomed user 2")
                        .doesNotContain("welcomed user 1");
            }
        }
    }
}
