import com.google.protobuf.ByteString;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.KV;
import io.etcd.jetcd.api.WatchCreateRequest;
import io.etcd.jetcd.api.WatchGrpc;
import io.etcd.jetcd.api.WatchRequest;
import io.etcd.jetcd.api.WatchResponse;
import io.grpc.ConnectivityState;
import io.grpc.ManagedChannel;
import io.grpc.netty.NettyChannelBuilder;
import io.grpc.stub.BlockingClientCall;
import java.time.Duration;
import java.util.concurrent.Callable;
import java.util.concurrent.CountDownLatch;

/**
 * Slow and stopped watchers on gRPC for Java, which returns its window of 1 MiB in halves.
 *
 * <p>../faults/slow.py runs this program, and describes its role. The last argument is HOST:PORT.
 */
final class SlowReaders {
    /** The manual promises that this speed is enough. */
    private static final long BYTES_PER_SECOND = 32_000;

    private static final int SLOW_WATCHERS = 20;
    /** After the stopped watcher is closed, the others go on for longer than a pause between their steps. */
    private static final Duration READING_TIME = Duration.ofSeconds(30);

    private final String endpoint;

    private SlowReaders(String endpoint) {
        this.endpoint = endpoint;
    }

    public static void main(String[] arguments) {
        // The threads of the client would keep the process alive.
        exitOnFailure(new SlowReaders(arguments[arguments.length - 1])::run);
        System.exit(0);
    }

    private static void exitOnFailure(Callable<?> work) {
        try {
            work.call();
        } catch (Exception | AssertionError failure) {
            failure.printStackTrace();
            System.exit(1);
        }
    }

    private Void run() throws Exception {
        // A window that grew could take all events, and the member would then have no reason to close this watcher.
        ManagedChannel stopped = channel().flowControlWindow(1 << 20).build();
        openWatch(stopped, "stopped");
        CountDownLatch closed = new CountDownLatch(1);
        stopped.notifyWhenStateChanged(ConnectivityState.READY, closed::countDown);
        for (int watcher = 0; watcher < SLOW_WATCHERS; watcher++) {
            ManagedChannel channel = channel().build();
            var stream = openWatch(channel, "events");
            // A slow watcher would notice the end of its connection only much later.
            channel.notifyWhenStateChanged(ConnectivityState.READY, () -> {
                System.err.println("the member has closed a slow watcher");
                System.exit(1);
            });
            Thread.ofPlatform().start(() -> exitOnFailure(() -> watchSlowly(stream)));
        }
        Thread.ofPlatform().start(() -> exitOnFailure(this::takeSmallResponses));
        System.out.println("ready");

        closed.await();
        System.out.println("closed");
        Thread.sleep(READING_TIME);
        return null;
    }

    private NettyChannelBuilder channel() {
        return NettyChannelBuilder.forTarget(endpoint).usePlaintext();
    }

    /** Uses the generated stub, whose application decides when it takes the next message. */
    private static BlockingClientCall<WatchRequest, WatchResponse> openWatch(
            ManagedChannel channel, String directory) throws Exception {
        var create = WatchCreateRequest.newBuilder()
                .setKey(ByteString.copyFromUtf8(directory + "/"))
                .setRangeEnd(ByteString.copyFromUtf8(directory + "0"));
        var stream = WatchGrpc.newBlockingV2Stub(channel).watch();
        stream.write(WatchRequest.newBuilder().setCreateRequest(create).build());
        Suite.check(stream.read().getCreated(), "the first response says created");
        return stream;
    }

    private static Void watchSlowly(BlockingClientCall<WatchRequest, WatchResponse> stream)
            throws Exception {
        while (true) {
            Thread.sleep(stream.read().getSerializedSize() * 1000L / BYTES_PER_SECOND);
        }
    }

    /** Each wait has the deadline of the suite. A response that queued behind the flood would take minutes. */
    private Void takeSmallResponses() throws Exception {
        String key = "small/java";
        Client client = Client.builder().endpoints("http://" + endpoint).build();
        KV kv = client.getKVClient();
        var events = new Watches.Followed(client, key, Watches.options(0).withCreateNotify(true));
        events.answer();
        while (true) {
            for (int bytes : new int[] {5000, 60_000}) {
                Keys.put(kv, key, "v".repeat(bytes));
                events.take(1);
                Suite.equal("keys", Suite.await(kv.get(Suite.bytes(key))).getCount(), 1L);
            }
            Thread.sleep(Duration.ofSeconds(1));
        }
    }
}
