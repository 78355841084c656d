package example.wharf.bench;

import example.wharf.NewJob;
import example.wharf.Worker;
import example.wharf.testing.WharfNode;
import example.wharf.v1.GetQueueRequest;
import example.wharf.v1.QueueServiceGrpc;
import example.wharf.v1.QueueStats;
import java.util.stream.IntStream;

final class WharfContender implements Contender {
    record Noop(int number) {}

    private final WharfNode node = WharfNode.start();
    private Worker worker;

    @Override
    public void submit(int first, int end) {
        node.client()
                .submitAll(IntStream.range(first, end)
                        .mapToObj(number -> NewJob.of("jobs", new Noop(number)))
                        .toList());
    }

    @Override
    public void submitOne(int number) {
        node.client().submit("jobs", new Noop(number));
    }

    @Override
    public void startWorker(Runnable onJob) {
        worker = node.client()
                .newWorker()
                .concurrency(Compare.THREADS)
                .consume("jobs", Noop.class, (job, context) -> onJob.run())
                .start();
    }

    @Override
    public boolean isDone() {
        QueueStats stats = QueueServiceGrpc.newBlockingStub(node.client().channel())
                .getQueue(GetQueueRequest.newBuilder().setName("jobs").build())
                .getQueue()
                .getStats();
        return stats.getReady() + stats.getLeased() == 0;
    }

    @Override
    public void close() {
        if (worker != null) {
            worker.close();
        }
        node.close();
    }
}
