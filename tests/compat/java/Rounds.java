import static java.nio.charset.StandardCharsets.UTF_8;

import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.KeyValue;
import io.etcd.jetcd.Watch;
import io.etcd.jetcd.election.LeaderKey;
import io.etcd.jetcd.lease.LeaseKeepAliveResponse;
import io.etcd.jetcd.options.GetOption;
import io.etcd.jetcd.options.PutOption;
import io.etcd.jetcd.options.WatchOption;
import io.grpc.Status;
import io.grpc.stub.StreamObserver;
import java.io.IOException;
import java.nio.channels.ClosedChannelException;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.function.Supplier;
import java.util.logging.LogManager;

/** Uses jetcd as programs do, round after round, until its input ends: records, a watch, a lease, locks and elections. */
public final class Rounds {
    /** Seconds for which leases outlive their client's silence: longer than any server is away. */
    private static final long TTL = 60;
    /** Within this many seconds something that must happen has happened. */
    private static final long PATIENCE = 120;

    /** Done when the input has ended. */
    private static final CompletableFuture<Void> ENOUGH = CompletableFuture.runAsync(() -> {
        try {
            while (System.in.read() >= 0) {
                continue;
            }
        } catch (IOException why) {
            throw new IllegalStateException(why);
        }
    });

    private final Client client;
    private final Map<Long, String> acked = new HashMap<>();
    private final List<KeyValue> seen = new ArrayList<>();
    private volatile boolean ended;
    private final long[] leases = new long[3];
    private boolean locked;

    private Rounds(Client client) {
        this.client = client;
    }

    public static void main(String[] args) {
        // The client's libraries log each server that goes away.
        LogManager.getLogManager().reset();
        String[] endpoints = System.getenv("ENDPOINTS").split(",");
        int status = 0;
        try (Client client = Client.builder().endpoints(endpoints).build()) {
            new Rounds(client).run();
        } catch (Exception why) {
            why.printStackTrace();
            status = 1;
        }
        // Threads of the client's libraries may live on.
        System.exit(status);
    }

    private void run() throws Exception {
        for (int i = 0; i < leases.length; i++) {
            leases[i] = insist(() -> client.getLeaseClient().grant(TTL)).getID();
            client.getLeaseClient().keepAlive(leases[i], new Kept());
        }
        insist(() -> client.getKVClient().put(text("java/leased"), text(""), PutOption.builder().withLeaseId(leases[0]).build()));
        WatchOption all = WatchOption.builder().isPrefix(true).withRevision(1).build();
        client.getWatchClient().watch(text("java/records/"), all, Watch.listener(response -> {
            synchronized (seen) {
                response.getEvents().forEach(event -> seen.add(event.getKeyValue()));
            }
        }, why -> {
            // A server has gone away; the client goes on with the next one.
        }, () -> ended = true));
        int rounds = 0;
        do {
            rounds++;
            records(rounds);
            count();
            election(rounds);
            expect("", read("java/leased"), "the key of a lease");
            expect(false, ended, "the watch has ended");
            System.out.println("round " + rounds);
        } while (!ENOUGH.isDone());
        watchWasComplete();
        expect(Integer.toString(rounds * leases.length), read("java/counter"), "counted under the lock");
        System.out.println("Java, jetcd: " + rounds + " rounds, all true");
    }

    private void records(int round) throws Exception {
        for (int i = 0; i < 5; i++) {
            String key = "java/records/" + (char) ('a' + round % 26) + i;
            String value = Integer.toString(round);
            long revision = insist(() -> client.getKVClient().put(text(key), text(value))).getHeader().getRevision();
            acked.put(revision, key + "=" + value);
            expect(value, read(key), key);
        }
    }

    /** Several count with one counter, under the lock that etcd itself offers. */
    private void count() throws Exception {
        var threads = Executors.newFixedThreadPool(leases.length);
        List<Future<Void>> counts = new ArrayList<>();
        for (long lease : leases) {
            Callable<Void> one = () -> {
                ByteSequence key = insist(() -> client.getLockClient().lock(text("java/lock"), lease)).getKey();
                enter();
                String before = read("java/counter");
                String after = Integer.toString(before == null ? 1 : Integer.parseInt(before) + 1);
                insist(() -> client.getKVClient().put(text("java/counter"), text(after)));
                leave();
                insist(() -> client.getLockClient().unlock(key));
                return null;
            };
            counts.add(threads.submit(one));
        }
        for (Future<Void> count : counts) {
            count.get(PATIENCE, TimeUnit.SECONDS);
        }
        threads.shutdown();
    }

    private synchronized void enter() {
        expect(false, locked, "somebody else has the lock");
        locked = true;
    }

    private synchronized void leave() {
        locked = false;
    }

    private void election(int round) throws Exception {
        ByteSequence name = text("java/election");
        ByteSequence proposal = text(Integer.toString(round));
        LeaderKey leader = insist(() -> client.getElectionClient().campaign(name, leases[round % 2], proposal)).getLeader();
        expect(proposal, insist(() -> client.getElectionClient().leader(name)).getKv().getValue(), "the leader");
        insist(() -> client.getElectionClient().resign(leader));
    }

    /** Every version of every record was one event, in order, and nothing acknowledged is missing. */
    private void watchWasComplete() throws Exception {
        GetOption prefix = GetOption.builder().isPrefix(true).build();
        long versions = insist(() -> client.getKVClient().get(text("java/records/"), prefix))
            .getKvs().stream().mapToLong(KeyValue::getVersion).sum();
        for (long late = System.nanoTime() + TimeUnit.SECONDS.toNanos(PATIENCE); System.nanoTime() < late; Thread.sleep(5)) {
            synchronized (seen) {
                if (seen.size() >= versions) {
                    break;
                }
            }
        }
        synchronized (seen) {
            expect(versions, (long) seen.size(), "events");
            long last = 0;
            for (KeyValue event : seen) {
                expect(true, event.getModRevision() > last, "the watch goes forward");
                last = event.getModRevision();
                String written = acked.remove(last);
                if (written != null) {
                    expect(written, event.getKey() + "=" + event.getValue(), "revision " + last);
                }
            }
        }
        expect(Map.of(), acked, "written and not told by the watch");
    }

    private String read(String key) throws Exception {
        List<KeyValue> found = insist(() -> client.getKVClient().get(text(key))).getKvs();
        return found.isEmpty() ? null : found.get(0).getValue().toString();
    }

    /** Asks until it is certain that it was done. Only what comes of servers that go away is tried again. */
    private static <T> T insist(Supplier<CompletableFuture<T>> ask) throws Exception {
        long late = System.nanoTime() + TimeUnit.SECONDS.toNanos(PATIENCE);
        while (true) {
            CompletableFuture<T> answer = ask.get();
            try {
                return answer.get(5, TimeUnit.SECONDS);
            } catch (TimeoutException | ExecutionException why) {
                answer.cancel(true);
                boolean passing = why instanceof TimeoutException
                    || isClosedChannel(why)
                    || Status.fromThrowable(why).getCode() == Status.Code.UNAVAILABLE;
                if (!passing || System.nanoTime() > late) {
                    throw why;
                }
                Thread.sleep(20);
            }
        }
    }

    /** gRPC for Java reports a connection that closes while a call is written as UNKNOWN. */
    private static boolean isClosedChannel(Throwable why) {
        return why != null && (why instanceof ClosedChannelException || isClosedChannel(why.getCause()));
    }

    private static ByteSequence text(String text) {
        return ByteSequence.from(text, UTF_8);
    }

    private static void expect(Object expected, Object found, String what) {
        if (!expected.equals(found)) {
            throw new IllegalStateException(what + ": expected " + expected + ", found " + found);
        }
    }

    /** The client speaks of each server that goes away, and goes on with the next one. The key of a lease shows whether it did. */
    private static final class Kept implements StreamObserver<LeaseKeepAliveResponse> {
        @Override
        public void onNext(LeaseKeepAliveResponse kept) {}

        @Override
        public void onError(Throwable why) {}

        @Override
        public void onCompleted() {}
    }
}
