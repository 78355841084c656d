package example.wharf.outbox;

import static java.nio.charset.StandardCharsets.UTF_8;

import example.wharf.WharfException;
import example.wharf.internal.Protos;
import example.wharf.v1.NewPackage;
import example.wharf.v1.PackageRef;
import io.grpc.Status.Code;
import java.util.Map;
import java.util.Set;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** Decides whether a row that the cluster has refused can succeed later. */
final class Refusals {
    private static final Set<Code> REJECTIONS =
            Set.of(Code.INVALID_ARGUMENT, Code.ALREADY_EXISTS, Code.NOT_FOUND, Code.FAILED_PRECONDITION);
    private static final Pattern PERMISSION = Pattern.compile("needs the permission `([\\w-]+):([^`]+)`");

    // What the cluster counts besides a job's own data.
    private static final int JOB_BYTES = 256;
    private static final int LABEL_BYTES = 32;
    private static final int RELATIONS_BYTES = 256;
    private static final int INPUT_BYTES = 128;

    private Refusals() {}

    static boolean isRejection(WharfException refusal) {
        return REJECTIONS.contains(refusal.code());
    }

    static boolean jobIsAtFault(Row row, WharfException refusal, Set<String> blockedQueues) {
        boolean ownQueue = Protos.canonical(refusal.metadata().getOrDefault("queue", row.queue))
                .equals(row.queue);
        if (ownQueue && Set.of("QUEUE_NOT_FOUND", "QUEUE_SEALED").contains(refusal.reason())) {
            return false;
        }
        if (Set.of("QUEUE_FULL", "QUOTA_EXCEEDED").contains(refusal.reason())) {
            return neverFits(row, refusal.metadata());
        }
        if (refusal.code() == Code.PERMISSION_DENIED) {
            // Only the message names the permission. It can be one for reply_to, forward_to, after or batch.
            Matcher needed = PERMISSION.matcher(refusal.getMessage());
            return needed.find()
                    && !(needed.group(1).equals("submit")
                            && Protos.canonical(needed.group(2)).equals(row.queue));
        }
        return isRejection(refusal)
                && row.job.getAfterList().stream()
                        .noneMatch(input -> blockedQueues.contains(
                                input.getQueue().isEmpty() ? row.queue : Protos.canonical(input.getQueue())));
    }

    /**
     * Returns whether the job exceeds a byte limit by itself, so that waiting for workers cannot help. The refusal can also
     * be about another queue: that of an input, a reply or a result.
     */
    private static boolean neverFits(Row row, Map<String, String> details) {
        String pattern = details.getOrDefault("quota", details.getOrDefault("queue", ""));
        String queue = pattern.startsWith("default/") && !row.queue.contains("/") ? "default/" + row.queue : row.queue;
        String limit = details.getOrDefault("limit", "");
        return "bytes".equals(details.get("unit"))
                && limit.matches("\\d{1,18}")
                && queue.matches(Pattern.quote(pattern).replace("*", "\\E.*\\Q"))
                && countedBytes(row.job) > Long.parseLong(limit);
    }

    private static long countedBytes(NewPackage job) {
        long size = JOB_BYTES
                + job.getPayload().size()
                + bytes(
                        job.getId(),
                        job.getContentType(),
                        Protos.canonical(job.getReplyTo()),
                        Protos.canonical(job.getForwardTo()));
        for (Map.Entry<String, String> label : job.getLabelsMap().entrySet()) {
            size += LABEL_BYTES + bytes(label.getKey(), label.getValue());
        }
        long relations = bytes(job.getGroupKey(), job.getUniqueKey(), job.getBatch());
        for (PackageRef input : job.getAfterList()) {
            relations += INPUT_BYTES + bytes(input.getId());
        }
        return relations > 0 || job.getDetached() ? size + RELATIONS_BYTES + relations : size;
    }

    private static long bytes(String... texts) {
        return String.join("", texts).getBytes(UTF_8).length;
    }
}
