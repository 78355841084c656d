package com.example.shop;

import static org.junit.jupiter.api.Assertions.assertEquals;

import example.wharf.testing.HandlerOutcome;
import example.wharf.testing.HandlerRunner;
import example.wharf.testing.WharfExtension;
import java.util.List;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.ExtendWith;

@ExtendWith(WharfExtension.class)
class MailTest {
    @Test
    void tipsFollowTheGreeting(HandlerRunner runner) {
        HandlerOutcome outcome = runner.consume(new Welcome(7), new Mail()::welcome);
        assertEquals(List.of("greet", "settle-in", "tips"), outcome.steps());
    }
}
