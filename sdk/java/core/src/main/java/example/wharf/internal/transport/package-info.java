/**
 * A gRPC connection to a whole cluster, as docs/reference/client-protocol.md specifies it.
 *
 * <p>A call goes to the current node. If there is none, a search asks the configured addresses (seeds) for their
 * status. Responses name the leader, which is checked in the background and then becomes the current node. Each HTTP/2
 * connection (link) times out those of its exchanges that make no progress. A failed exchange retires its link, so the
 * retry starts another search.
 *
 * <p>The monitor of the {@code Connection} guards all of this state. gRPC can call back on the calling thread, so calls
 * are started and cancelled only outside that monitor.
 */
package example.wharf.internal.transport;
