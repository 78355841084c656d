package example.wharf.outbox;

import com.google.protobuf.ByteString;
import example.wharf.v1.NewPackage;

/** A row of the table during one batch. It stays as it is unless it is sent or rejected. */
final class Row {
    final long id;
    final String queue;
    ByteString data;
    NewPackage job;
    boolean sent;
    String rejection;

    Row(long id, String queue) {
        this.id = id;
        this.queue = queue;
    }
}
