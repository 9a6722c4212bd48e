// Slow and stopped readers on clientv3 and gRPC for Go, which returns its window in quarters.
//
// ../../faults/slow.py runs this program, and describes its roles. The arguments are the role and HOST:PORT.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc/connectivity"
)

const (
	// The manual promises that this speed is enough.
	bytesPerSecond = 32_000
	floodListers   = 400
	slowListers    = 2
	slowWatchers   = 5
	// After the stopped watcher is closed, the slow readers go on for longer than a pause between their steps.
	readingTime = 30 * time.Second
	// A response that queued behind the flood would take minutes.
	smallTimeMax = 15 * time.Second
)

var endpoint = os.Args[2]

func main() {
	if os.Args[1] == "flood" {
		for range floodListers {
			go listSlowly(connect())
		}
		select {}
	}

	stopped := connect()
	openWatch(stopped, "stopped/")
	for range slowListers {
		go listSlowly(connect())
	}
	for range slowWatchers {
		go watchSlowly(connect())
	}
	go takeSmallResponses(connect())
	fmt.Println("ready")

	waitUntilClosed(stopped)
	fmt.Println("closed")
	time.Sleep(readingTime)
}

func connect() *clientv3.Client {
	client, err := clientv3.New(clientv3.Config{Endpoints: []string{endpoint}, Logger: zap.NewNop()})
	must(err, "connect")
	return client
}

// consume takes as long as the slow application needs for so many bytes.
func consume(bytes int) {
	time.Sleep(time.Duration(bytes) * time.Second / bytesPerSecond)
}

// waitUntilClosed waits for the end of a connection on which a call has begun.
func waitUntilClosed(client *clientv3.Client) {
	connection := client.ActiveConnection()
	// gRPC lets a call begin just before it reports the connection as ready.
	connection.WaitForStateChange(context.Background(), connectivity.Connecting)
	connection.WaitForStateChange(context.Background(), connectivity.Ready)
}

// failIfClosed ends the program once the member closes the connection. A slow reader would notice that only much later.
func failIfClosed(client *clientv3.Client, reader string) {
	waitUntilClosed(client)
	log.Fatalf("the member has closed a slow %s", reader)
}

func listSlowly(client *clientv3.Client) {
	parts, err := client.GetStream(context.Background(), "list/", clientv3.WithPrefix())
	must(err, "begin a list")
	go failIfClosed(client, "lister")
	for part := range parts {
		must(part.Err(), "list")
		for _, kv := range part.Kvs {
			consume(len(kv.Value))
		}
	}
}

// openWatch uses the generated stub, because the watcher of clientv3 buffers all events and never holds a member back.
func openWatch(client *clientv3.Client, prefix string) pb.Watch_WatchClient {
	stream, err := pb.NewWatchClient(client.ActiveConnection()).Watch(context.Background())
	must(err, "open a watch stream")
	end := clientv3.GetPrefixRangeEnd(prefix)
	create := &pb.WatchCreateRequest{Key: []byte(prefix), RangeEnd: []byte(end)}
	must(stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}), "create a watcher")
	_, err = stream.Recv()
	must(err, "confirm a watcher")
	return stream
}

// watchSlowly follows events that the test writes faster than this application consumes them.
func watchSlowly(client *clientv3.Client) {
	stream := openWatch(client, "events/")
	go failIfClosed(client, "watcher")
	for {
		response, err := stream.Recv()
		must(err, "watch")
		for _, event := range response.Events {
			consume(len(event.Kv.Value))
		}
	}
}

func takeSmallResponses(client *clientv3.Client) {
	const key = "small/go"
	events := client.Watch(context.Background(), key, clientv3.WithCreatedNotify())
	<-events
	for range time.Tick(time.Second) {
		for _, bytes := range []int{5000, 60_000} {
			ctx, cancel := context.WithTimeout(context.Background(), smallTimeMax)
			_, err := client.Put(ctx, key, strings.Repeat("v", bytes))
			must(err, "put")
			select {
			case response := <-events:
				must(response.Err(), "watch a small event")
			case <-ctx.Done():
				log.Fatalf("an event of %d bytes waits for more than %v", bytes, smallTimeMax)
			}
			_, err = client.Get(ctx, key)
			must(err, "get a small value")
			cancel()
		}
	}
}

func must(err error, what string) {
	if err != nil {
		log.Fatalf("%s: %v", what, err)
	}
}
