package example.wharf.internal.transport;

import io.grpc.Status.Code;
import java.util.ArrayList;
import java.util.List;
import java.util.Objects;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.stream.Collectors;
import java.util.stream.Stream;

/** Probes addresses in turn, until one of the probes has adopted its node. It needs the connection's monitor. */
final class Search {
    /** After this long, the next address is asked too. */
    private static final long STAGGER_MS = 250;
    /** After the last address and this long, the search ends. Its probes continue, and the next search joins them. */
    private static final long LAST_WAIT_MS = 1250;
    /** Limits the rate of failed searches, however many calls retry. */
    private static final long COOLDOWN_MS = 50;

    final CompletableFuture<RpcException> end = new CompletableFuture<>();

    private final Connection connection;
    private final List<String> addresses;
    private final List<Answer> answers = new ArrayList<>();
    private int asked;

    Search(Connection connection, List<String> addresses) {
        this.connection = connection;
        this.addresses = addresses;
    }

    void askNext() {
        connection.nodes.linkTo(addresses.get(asked++)).probe(this::answered);
        int turn = asked;
        if (asked == addresses.size()) {
            after(STAGGER_MS, this::concludeIfLeaderless);
            after(LAST_WAIT_MS, this::conclude);
        } else {
            after(STAGGER_MS, () -> {
                if (asked == turn) {
                    askNext();
                }
            });
        }
    }

    private void answered(Answer answer) {
        answers.add(answer);
        if (end.isDone()) {
            return;
        }
        if (asked < addresses.size()) {
            askNext();
        } else if (answers.size() == addresses.size()) {
            after(COOLDOWN_MS, this::conclude);
        }
    }

    private void after(long delayMs, Runnable task) {
        connection.later(delayMs, () -> {
            synchronized (connection) {
                if (!end.isDone()) {
                    task.run();
                }
            }
        });
    }

    private void concludeIfLeaderless() {
        if (answers.stream().anyMatch(Answer::isLeaderless)) {
            conclude();
        }
    }

    /**
     * Ends a search that has found no leader. A node that has answered holds calls until an election ends. Without one,
     * calls go to a proxy that rejects the client, so that they report why, unless an address may still answer.
     */
    private void conclude() {
        List<Answer> seeds = answers.stream()
                .filter(answer -> connection.settings.seeds().contains(answer.address()))
                .toList();
        Optional<Answer> usable = Stream.concat(
                        seeds.stream().filter(Answer::isLeaderless),
                        seeds.stream().filter(answer -> answer.rejects() && answers.size() == addresses.size()))
                .findFirst();
        if (usable.isPresent()) {
            connection.nodes.adopt(connection.nodes.linkTo(usable.get().address()));
            return;
        }
        List<RpcException> errors =
                answers.stream().map(Answer::error).filter(Objects::nonNull).toList();
        // One node with a bad certificate is an outage, but all are a misconfiguration.
        if (errors.stream().filter(error -> error.is("TLS_FAILED")).count() == addresses.size()) {
            end.complete(errors.get(0));
        } else {
            String causes = errors.stream().map(error -> "; " + error.detail()).collect(Collectors.joining());
            end.complete(RpcException.of(
                    Code.UNAVAILABLE, "UNREACHABLE", "no node answers at " + String.join(", ", addresses) + causes));
        }
    }
}
