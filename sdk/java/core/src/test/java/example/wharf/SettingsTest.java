package example.wharf;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import java.util.Map;
import java.util.function.Supplier;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;

class SettingsTest {
    private static WharfClient.Builder with(String name, String value) {
        return WharfClient.builder().environment(Map.of(name, value));
    }

    @Test
    void anOptionOverridesItsVariable() {
        try (WharfClient fromVariable = with("WHARF_ADDR", "a.invalid, http://b.invalid:80/,a.invalid:7411,[::1]")
                        .build();
                WharfClient fromOption =
                        with("WHARF_ADDR", "a.invalid").addr("c.invalid:1").build()) {
            assertThat(fromVariable.addresses()).containsExactly("a.invalid:7411", "b.invalid:80", "[::1]:7411");
            assertThat(fromOption.addresses()).containsExactly("c.invalid:1");
        }
    }

    @ParameterizedTest
    @CsvSource({
        "WHARF_ADDR, localhost:70000, invalid address",
        "WHARF_ADDR, localhost/path, invalid address",
        "WHARF_ADDR, node_1.invalid, hyphens and dots",
        "WHARF_TLS, maybe, WHARF_TLS must be true or false",
        "WHARF_TOKEN, two words, printable ASCII",
        "WHARF_TOKEN_FILE, missing.token, cannot read tokenFile",
        "WHARF_CA, pom.xml, PEM format",
        "WHARF_CA, -----BEGIN CERTIFICATE-----, not PEM text",
        "WHARF_CERT, pom.xml, set both"
    })
    void anUnusableSettingFailsAtOnce(String name, String value, String message) {
        assertThatThrownBy(() -> with(name, value).build())
                .isInstanceOf(IllegalArgumentException.class)
                .hasMessageContaining(message);
    }

    @Test
    void aTokenLeavesTheHostOnlyWithTls() {
        assertThatThrownBy(() -> with("WHARF_TOKEN", "secret").addr("a.invalid").build())
                .hasMessageContaining("plaintext")
                .hasMessageNotContaining("secret");
        with("WHARF_TOKEN", "secret").addr("https://a.invalid").build().close();
        with("WHARF_TOKEN", "secret")
                .addr("a.invalid")
                .insecureToken(true)
                .build()
                .close();
    }

    @Test
    void aWorkerRejectsMistakesBeforeItStarts() {
        try (WharfClient client = WharfClient.builder().environment(Map.of()).build()) {
            Supplier<Worker.Builder> worker =
                    () -> client.newWorker().consume("q", String.class, (text, context) -> {});
            Recurrence daily = Recurrence.cron("@daily");
            assertThatThrownBy(() -> client.newWorker().start()).hasMessageContaining("at least one handler");
            assertThatThrownBy(() -> worker.get().consume("default/q", Long.class, (number, context) -> {}))
                    .hasMessageContaining("@JobKind");
            assertThatThrownBy(() -> worker.get().concurrency(0)).hasMessageContaining("from 1 to 1000");
            assertThatThrownBy(() -> worker.get().concurrency("other", 2).start())
                    .hasMessageContaining("no handler");
            assertThatThrownBy(() -> worker.get()
                            .recurring(daily, NewJob.of("q", null).kind("k"))
                            .start())
                    .hasMessageContaining("name of the application");
            assertThatThrownBy(() -> Recurrence.cron("0 0 9 * * *")).hasMessageContaining("five fields");
        }
    }
}
