// An application with one connection of etcd's Go client, for cut_off.py. It writes a key and watches all keys.
//
//	application ENDPOINT
//
// It prints a line of JSON for each put and each event, and exits after ten minutes or if its watch ends.
// `.ci/steps/operator` builds it in the module of tests/clients/go.
package main

import (
	"context"
	"encoding/json"
	"log"
	"os"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	lifetime = 10 * time.Minute
	pause    = 100 * time.Millisecond
	// putTimeout is the default of etcdctl.
	putTimeout = 5 * time.Second
)

type record struct {
	// Kind is "put", "failure" or "event".
	Kind string `json:"kind"`
	// Time is in seconds since 1970.
	Time float64 `json:"time"`
	// Member is the ID of the member that responded.
	Member   uint64 `json:"member"`
	Revision int64  `json:"revision"`
	Error    string `json:"error,omitempty"`
}

func main() {
	client, err := clientv3.New(clientv3.Config{Endpoints: os.Args[1:], Logger: zap.NewNop()})
	if err != nil {
		log.Fatal("cannot create the client: ", err)
	}
	ctx, cancel := context.WithTimeout(context.Background(), lifetime)
	defer cancel()
	go write(ctx, client)
	for response := range client.Watch(ctx, "", clientv3.WithPrefix(), clientv3.WithRev(1)) {
		if err := response.Err(); err != nil {
			log.Fatal("the watch failed: ", err)
		}
		for _, event := range response.Events {
			report(record{Kind: "event", Member: response.Header.MemberId, Revision: event.Kv.ModRevision})
		}
	}
}

func write(ctx context.Context, client *clientv3.Client) {
	for range time.Tick(pause) {
		putCtx, cancel := context.WithTimeout(ctx, putTimeout)
		response, err := client.Put(putCtx, "application", "value")
		cancel()
		if err != nil {
			report(record{Kind: "failure", Error: err.Error()})
			continue
		}
		report(record{Kind: "put", Member: response.Header.MemberId, Revision: response.Header.Revision})
	}
}

func report(line record) {
	line.Time = float64(time.Now().UnixMilli()) / 1000
	if err := json.NewEncoder(os.Stdout).Encode(line); err != nil {
		log.Fatal("cannot print: ", err)
	}
}
