package main

import (
	"context"
	"fmt"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
)

// unixSocket is the second address of the driver's server.
const unixSocket = "socket:0"

// floodClaims run last, because they leave a large store behind.
var floodClaims = []claim{
	{"puts and large gets on one connection keep finishing", putsBesideLargeGets},
	{"a watch keeps pace with the puts of its own connection", watchBesidePuts},
	{"a lease outlasts 300 puts of 1 MB on its connection", leaseBesideLargePuts},
}

// repeat has `callers` goroutines make `count` calls in all.
func repeat(callers, count int, call func(caller int)) {
	var begun atomic.Int64
	var group sync.WaitGroup
	for caller := range callers {
		group.Go(func() {
			for begun.Add(1) <= int64(count) {
				call(caller)
			}
		})
	}
	group.Wait()
}

// do gives each call a deadline of its own, because a whole flood may take any time.
func do(client *clientv3.Client, op clientv3.Op) {
	ctx, cancel := context.WithTimeout(context.Background(), 2*waitMax)
	defer cancel()
	_, err := client.Do(ctx, op)
	must(err, "a call of the flood")
}

// gRPC for Go stops reading once 100 finished calls wait behind its blocked writer. The gets soon fill a Unix socket, so
// a server that then stops reading too deadlocks with the client.
func putsBesideLargeGets(s *suite, ctx context.Context) {
	config := s.config()
	dial := func(ctx context.Context, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "unix", unixSocket)
	}
	config.DialOptions = []grpc.DialOption{
		grpc.WithInitialWindowSize(16 << 20), grpc.WithInitialConnWindowSize(16 << 20), grpc.WithContextDialer(dial),
	}
	client, err := clientv3.New(config)
	must(err, "connect")
	defer client.Close()
	_, err = client.Put(ctx, "flood/large", strings.Repeat("v", 500_000))
	must(err, "put")

	var arePutsDone atomic.Bool
	var getters sync.WaitGroup
	for range 10 {
		getters.Go(func() {
			for !arePutsDone.Load() {
				do(client, clientv3.OpGet("flood/large"))
			}
		})
	}
	value := strings.Repeat("v", 8000)
	repeat(200, 4000, func(caller int) {
		do(client, clientv3.OpPut(fmt.Sprint("flood/", caller), value))
	})
	arePutsDone.Store(true)
	getters.Wait()
}

func watchBesidePuts(s *suite, ctx context.Context) {
	const puts = 3000
	client := s.connect()
	defer client.Close()
	events := client.Watch(context.WithoutCancel(ctx), "flood/", clientv3.WithPrefix(), clientv3.WithCreatedNotify())
	receive(events, "created")
	var arrived atomic.Int64
	go func() {
		for answer := range events {
			arrived.Add(int64(len(answer.Events)))
		}
	}()

	value := strings.Repeat("v", 64<<10)
	repeat(300, puts, func(caller int) {
		do(client, clientv3.OpPut(fmt.Sprint("flood/", caller), value))
	})
	inTime := arrived.Load()
	fmt.Println(inTime, "of", puts, "events had arrived when the last put returned")
	check(inTime >= puts/2, "only %d events had arrived", inTime)
	waitFor(func() bool { return arrived.Load() == puts }, "all events")
}

// The client interleaves the puts, so they complete together. Each caller then sends another one, which competes with the
// renewals for the connection's window.
func leaseBesideLargePuts(s *suite, ctx context.Context) {
	client := s.connect()
	defer client.Close()
	lease, err := client.Grant(ctx, 10)
	must(err, "grant")

	value := strings.Repeat("v", 1_000_000)
	var slowest time.Duration
	var arePutsDone atomic.Bool
	var renewer sync.WaitGroup
	renewer.Go(func() {
		for !arePutsDone.Load() {
			began := time.Now()
			_, err := client.KeepAliveOnce(context.WithoutCancel(ctx), lease.ID)
			must(err, "renew")
			slowest = max(slowest, time.Since(began))
		}
	})
	repeat(300, 400, func(caller int) {
		do(client, clientv3.OpPut(fmt.Sprint("flood/", caller), value, clientv3.WithLease(lease.ID)))
	})
	arePutsDone.Store(true)
	renewer.Wait()
	fmt.Println("the slowest renewal took", slowest.Round(time.Millisecond))
}
