package example.wharf.internal.transport;

import static java.util.concurrent.TimeUnit.MILLISECONDS;

import io.grpc.Deadline;
import io.grpc.Metadata;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collections;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Future;

/** Owns the links, and chooses the current node. Every method needs the connection's monitor. */
final class Nodes {
    static final Metadata.Key<String> CLUSTER = Metadata.Key.of("wharf-cluster", Metadata.ASCII_STRING_MARSHALLER);
    private static final Metadata.Key<String> LEADER =
            Metadata.Key.of("wharf-leader", Metadata.ASCII_STRING_MARSHALLER);
    private static final long RELOAD_MS = 1000;
    private static final long FIRST_HINT_PAUSE_MS = 1000;
    private static final long LONGEST_HINT_PAUSE_MS = 30_000;
    private static final long LONGEST_HANDSHAKE_MS = 40_000;

    Identity identity;
    String cluster = "";
    boolean closed;

    private final Connection connection;
    private final List<String> seeds;
    /** The main link of each address, unless it is retired. */
    private final Map<String, Link> byAddress = new HashMap<>();
    /** For each address that has not answered since a handshake timed out. */
    private final Map<String, Long> handshakeLimitsMs = new HashMap<>();

    private final List<Link> open = new ArrayList<>();
    private Deadline reloadAt = Deadline.after(RELOAD_MS, MILLISECONDS);
    private Link current;
    /** Was current until a caller gave up on it. The next search asks it first. */
    private Link doubted;
    /** The seed at which the next search starts. */
    private int cursor;

    private Search search;

    /** The address that a node last named as the leader's. */
    private String hint = "";

    private boolean checkingHint;
    private long hintPauseMs;
    private Deadline hintRetryAt;

    Nodes(Connection connection, Identity identity) {
        this.connection = connection;
        this.seeds = connection.settings.seeds();
        this.identity = identity;
    }

    /** Returns the node for the next call, or null if a search must find one. */
    Link current() {
        if (closed) {
            throw RpcException.closed();
        }
        if (reloadAt.isExpired()) {
            reload();
        }
        follow();
        return current;
    }

    /** Returns the end of the search in progress, or of a new one: null, or why it has found no node. */
    Future<RpcException> search() {
        if (search == null || search.end.isDone()) {
            List<String> addresses = new ArrayList<>(seeds);
            Collections.rotate(addresses, -cursor);
            if (doubted != null && !doubted.retired) {
                addresses.remove(doubted.address);
                addresses.add(0, doubted.address);
            }
            search = new Search(connection, addresses);
            search.askNext();
        }
        return search.end;
    }

    Link linkTo(String address) {
        return byAddress.computeIfAbsent(address, _ -> newLink(address, null));
    }

    Link newLink(String address, Link main) {
        Link link = new Link(connection, address, main);
        open.add(link);
        return link;
    }

    long handshakeLimitMs(String address) {
        return handshakeLimitsMs.getOrDefault(address, Link.CONNECT_LIMIT_MS);
    }

    /** Doubles the limit for the address's next link. */
    void handshakeTimedOut(Link link) {
        handshakeLimitsMs.put(link.address, Math.min(2 * link.handshakeLimitMs, LONGEST_HANDSHAKE_MS));
    }

    /** Acts on a node's answer to a probe. */
    void probed(Link link, Answer answer) {
        if (!link.retired && (answer.status() != null || answer.rejects())) {
            handshakeLimitsMs.remove(link.address);
        }
        link.direct = !link.hinted && answer.isDirect();
        if (!answer.serves()) {
            passOver(link);
        } else if (current == null && link.trusted && !link.retired) {
            adopt(link);
        }
    }

    void adopt(Link link) {
        for (Link old : Arrays.asList(current, doubted)) {
            if (old != null && old != link && old.hinted) {
                retire(old);
            }
        }
        current = link;
        doubted = null;
        if (search != null) {
            search.end.complete(null);
        }
    }

    /** A caller has given up on a response. The node may be holding calls for lack of a leader. */
    void doubt(Link link) {
        if (current == link) {
            current = null;
            doubted = link;
        }
    }

    /** Gives up on a link, so that the next call tries another node first. */
    void leave(Link link) {
        passOver(link);
        retire(link);
    }

    /**
     * Makes the next call try another node first, because this one cannot serve it now. The link is replaced only if its
     * address can lead to another node.
     */
    void passOver(Link link) {
        if (link == current) {
            current = null;
            cursor = seeds.indexOf(link.address) + 1;
        }
        if (!link.direct) {
            retire(link);
        }
    }

    private void retire(Link link) {
        link.retired = true;
        byAddress.remove(link.address, link);
        if (current == link) {
            current = null;
        }
    }

    /** Replaces the links if the files have changed. */
    void reload() {
        reloadAt = Deadline.after(RELOAD_MS, MILLISECONDS);
        Identity loaded;
        try {
            loaded = Identity.load(connection.settings, identity);
        } catch (IllegalArgumentException e) {
            return; // A renewal writes one file at a time, so the last valid set stays in use.
        }
        if (loaded != identity) {
            identity = loaded;
            List.copyOf(byAddress.values()).forEach(this::retire);
        }
    }

    /** Reads a response's metadata. Only the seeds say which cluster this is. */
    void learn(Link link, Metadata metadata) {
        String named = metadata.get(CLUSTER);
        String leader = metadata.get(LEADER);
        if (named != null && !link.hinted) {
            cluster = named;
        }
        if (cluster.equals(named) && leader != null) {
            setHint(leader);
        }
    }

    void setHint(String address) {
        if (!address.equals(hint) && connection.settings.mayFollow(address)) {
            hint = address;
            checkingHint = false;
            hintPauseMs = 0;
            follow();
        }
    }

    /** Checks the hint in the background, if that is due, and adopts the node once it has answered. */
    private void follow() {
        if (hint.isEmpty()
                || cluster.isEmpty()
                || atLeader()
                || checkingHint
                || closed
                || (hintPauseMs > 0 && !hintRetryAt.isExpired())) {
            return;
        }
        checkingHint = true;
        Link link = linkTo(hint);
        link.probe(answer -> {
            if (hint.equals(link.address)) {
                checkingHint = false;
                if ((link.trusted || answer.isFrom(cluster)) && answer.serves() && !link.retired) {
                    hintPauseMs = 0;
                    link.trusted = true;
                    adopt(link);
                } else {
                    hintPauseMs = Math.clamp(2 * hintPauseMs, FIRST_HINT_PAUSE_MS, LONGEST_HINT_PAUSE_MS);
                    hintRetryAt = Deadline.after(hintPauseMs, MILLISECONDS);
                }
            }
            if (!link.trusted) {
                retire(link);
            }
        });
    }

    private boolean atLeader() {
        return current != null && current.address.equals(hint);
    }

    /** Returns whether another node leads, and has answered. */
    boolean isSuperseded(Link link) {
        follow();
        return atLeader() && !current.address.equals(link.address);
    }

    /** Looks for a new leader while a response is overdue. A leader that is only slow is named again. */
    void askOthers(Link link) {
        for (String seed : seeds) {
            if (connection.settings.followLeader() && !seed.equals(link.address)) {
                linkTo(seed).probe(null);
            }
        }
    }

    void tick() {
        if (closed) {
            return;
        }
        for (Link link : List.copyOf(open)) {
            if (link.isObsolete()) {
                open.remove(link);
                link.main.extras.remove(link);
                connection.later(0, link.channel::shutdownNow);
            } else {
                link.check();
            }
        }
    }

    /** Forgets all work in progress, and returns the links, whose exchanges and channels the caller must end. */
    List<Link> abandon() {
        open.forEach(this::retire);
        checkingHint = false;
        if (search != null) {
            search.end.complete(null); // Its callers start another.
        }
        return List.copyOf(open);
    }

    /** Returns the links, whose channels the caller must close. */
    List<Link> close() {
        closed = true;
        if (search != null) {
            search.end.complete(RpcException.closed());
        }
        return List.copyOf(open);
    }
}
