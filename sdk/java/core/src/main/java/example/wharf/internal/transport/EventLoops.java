package example.wharf.internal.transport;

import io.grpc.ManagedChannelBuilder;
import io.grpc.netty.shaded.io.grpc.netty.NettyChannelBuilder;
import io.grpc.netty.shaded.io.netty.channel.ChannelHandlerContext;
import io.grpc.netty.shaded.io.netty.channel.ChannelOutboundHandlerAdapter;
import io.grpc.netty.shaded.io.netty.channel.ChannelPromise;
import io.grpc.netty.shaded.io.netty.channel.nio.NioEventLoopGroup;
import io.grpc.netty.shaded.io.netty.channel.socket.nio.NioSocketChannel;
import io.grpc.netty.shaded.io.netty.handler.ssl.SslHandler;
import io.grpc.netty.shaded.io.netty.util.concurrent.DefaultThreadFactory;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.nio.channels.SocketChannel;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ThreadFactory;
import java.util.function.Consumer;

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

    /** The callback gets false for each new socket, and true once the node has accepted it. */
    void applyTo(ManagedChannelBuilder<?> builder, Consumer<Boolean> accepted) {
        ((NettyChannelBuilder) builder).eventLoopGroup(group).channelFactory(() -> {
            accepted.accept(false);
            NioSocketChannel channel = open();
            channel.pipeline().addFirst(new HandshakeStart(accepted));
            return channel;
        });
    }

    /**
     * Acts on a socket's first write. Netty starts a fixed timer of 10 seconds after it has written the TLS ClientHello, and
     * gRPC has no option for that. The link has its own limit, so this turns the timer off.
     */
    private static final class HandshakeStart extends ChannelOutboundHandlerAdapter {
        private final Consumer<Boolean> accepted;

        HandshakeStart(Consumer<Boolean> accepted) {
            this.accepted = accepted;
        }

        @Override
        public void write(ChannelHandlerContext context, Object message, ChannelPromise promise) {
            SslHandler tls = context.pipeline().get(SslHandler.class);
            if (tls != null) {
                tls.setHandshakeTimeoutMillis(0);
            }
            accepted.accept(true);
            var _ = context.write(message, promise);
            context.pipeline().remove(this);
        }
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
