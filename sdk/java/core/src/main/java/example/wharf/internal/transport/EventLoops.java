package example.wharf.internal.transport;

import io.grpc.ManagedChannelBuilder;
import io.grpc.netty.shaded.io.grpc.netty.NettyChannelBuilder;
import io.grpc.netty.shaded.io.netty.channel.nio.NioEventLoopGroup;
import io.grpc.netty.shaded.io.netty.channel.socket.nio.NioSocketChannel;
import io.grpc.netty.shaded.io.netty.util.concurrent.DefaultThreadFactory;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.nio.channels.SocketChannel;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ThreadFactory;

/**
 * The network threads of a connection. An {@link Error} ends a Netty thread for good, and gRPC never replaces those that it
 * shares across the JVM. So each connection has its own, and replaces them along with its links.
 */
@SuppressWarnings("deprecation") // An application can choose a gRPC with Netty 4.1, which has only NioEventLoopGroup.
final class EventLoops {
    /** A constant, because an application can exclude this transport and bring another. */
    static final String BUILDER = "io.grpc.netty.shaded.io.grpc.netty.NettyChannelBuilder";
    /** For the leader's link and that for uploads. */
    private static final int THREADS = 2;

    private final NioEventLoopGroup group;
    private final Set<SocketChannel> sockets = ConcurrentHashMap.newKeySet();
    private volatile boolean closed;

    /** The callback must need no memory. */
    EventLoops(Runnable onDeath) {
        ThreadFactory threads = new DefaultThreadFactory("wharf-network", true);
        group = new NioEventLoopGroup(THREADS, (ThreadFactory) loop -> threads.newThread(() -> {
            try {
                loop.run();
            } finally {
                if (!closed) {
                    onDeath.run();
                }
            }
        }));
    }

    void applyTo(ManagedChannelBuilder<?> builder) {
        ((NettyChannelBuilder) builder).eventLoopGroup(group).channelFactory(this::open);
    }

    private NioSocketChannel open() {
        try {
            SocketChannel socket = SocketChannel.open();
            sockets.removeIf(each -> !each.isOpen());
            sockets.add(socket);
            return new NioSocketChannel(socket);
        } catch (IOException e) {
            throw new UncheckedIOException(e);
        }
    }

    /** A dead thread leaves its sockets open, and the cluster would go on delivering jobs to them. */
    void abort() {
        close();
        for (SocketChannel socket : sockets) {
            try {
                socket.close();
            } catch (IOException e) {
                // It is closed anyway.
            }
        }
    }

    void close() {
        closed = true;
        var _ = group.shutdownGracefully();
    }
}
