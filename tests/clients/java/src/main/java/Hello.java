import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;

void main() throws Exception {
    try (var client = Client.builder().endpoints("http://127.0.0.1:2379").build()) {
        var key = ByteSequence.from("color".getBytes());
        client.getKVClient().put(key, ByteSequence.from("blue".getBytes())).get();
        IO.println(client.getKVClient().get(key).get().getKvs().getFirst().getValue());
    }
}
