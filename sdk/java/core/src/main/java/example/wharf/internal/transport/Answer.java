package example.wharf.internal.transport;

import example.wharf.v1.GetStatusResponse;
import example.wharf.v1.Member;
import io.grpc.Status.Code;
import java.util.List;

/** The outcome of a probe. Either the status or the error is null. */
record Answer(String address, GetStatusResponse status, RpcException error) {
    /** Returns whether calls should go to the node. If it rejects the client, each call reports why. */
    boolean serves() {
        return status != null ? status.getLeader() != 0 : rejects() && !error.fromProxy();
    }

    boolean rejects() {
        return error != null && error.hasCode(Code.UNAUTHENTICATED, Code.PERMISSION_DENIED, Code.UNIMPLEMENTED);
    }

    boolean isLeaderless() {
        return error == null || error.is("NO_LEADER");
    }

    /**
     * Returns whether a new connection would reach the same node. The address of a balancer is advertised by none of its
     * nodes, or by several.
     */
    boolean isDirect() {
        return status != null
                && status.getMembersList().stream()
                        .filter(member -> member.getClientAddr().equals(address))
                        .map(Member::getNode)
                        .toList()
                        .equals(List.of(status.getNode()));
    }

    /** A node of another cluster rejects the cluster's id before it asks for credentials. */
    boolean isFrom(String cluster) {
        return status != null ? status.getClusterId().equals(cluster) : error.is("UNAUTHENTICATED", "DENIED");
    }
}
