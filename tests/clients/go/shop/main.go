// An application on clientv3 that holds a lease, counts under a lock, and mirrors a prefix.
//
// The argument is the directory of a QuorateUser's Secret. Its file `endpoint` may list several URLs, with commas.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"os"
	"os/signal"
	"strconv"
	"strings"
	"syscall"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

const (
	prefix       = "shop/"
	lockName     = "shop/lock"
	countKey     = "shop/count"
	leaseSeconds = 60
	deadline     = 2 * time.Second
)

func main() {
	client := connect(os.Args[1])
	lease := retry("grant", func(ctx context.Context) (*clientv3.LeaseGrantResponse, error) {
		return client.Grant(ctx, leaseSeconds)
	})
	// The session renews the lease. With client.Ctx(), it would give up when its member has no leader.
	session := must(concurrency.NewSession(forLocks(client), concurrency.WithLease(lease.ID), concurrency.WithContext(context.Background())))
	go mirror(client)
	go work(client, concurrency.NewMutex(session, lockName))
	stop := make(chan os.Signal, 1)
	signal.Notify(stop, syscall.SIGTERM)
	select {
	case <-session.Done():
		log.Fatal("the lease has expired")
	case <-stop:
		// The lease's key would block the lock for a minute. The guard refuses this program's later writes.
		ctx, cancel := context.WithTimeout(context.Background(), deadline)
		defer cancel()
		must(client.Revoke(ctx, lease.ID))
	}
}

func connect(secret string) *clientv3.Client {
	files := transport.TLSInfo{TrustedCAFile: secret + "/ca.crt", CertFile: secret + "/tls.crt", KeyFile: secret + "/tls.key"}
	return must(clientv3.New(clientv3.Config{
		Endpoints: strings.Split(string(must(os.ReadFile(secret+"/endpoint"))), ","),
		TLS:       must(files.ClientConfig()),
		// Keepalives close the connection to a frozen member.
		DialKeepAliveTime:    10 * time.Second,
		DialKeepAliveTimeout: deadline,
		// A cut-off member ends the watches and locks that use client.Ctx().
		Context: clientv3.WithRequireLeader(context.Background()),
	}))
}

// forLocks returns a client whose failed Lock keeps its key and its place. Lock would send an unguarded delete, which
// could arrive during the next turn. So repeat a failed Lock, or revoke the lease.
func forLocks(client *clientv3.Client) *clientv3.Client {
	locks := clientv3.NewCtxClient(client.Ctx())
	locks.KV = withoutDelete{client.KV}
	locks.Lease = client.Lease
	locks.Watcher = client.Watcher
	return locks
}

type withoutDelete struct{ clientv3.KV }

func (withoutDelete) Delete(context.Context, string, ...clientv3.OpOption) (*clientv3.DeleteResponse, error) {
	return nil, errors.New("release the lock by a transaction")
}

func work(client *clientv3.Client, mutex *concurrency.Mutex) {
	for {
		// No deadline, because the wait can be long.
		retry("lock", func(context.Context) (any, error) { return nil, mutex.Lock(client.Ctx()) })
		report("holding")
		report("counted", count(client, mutex))
		time.Sleep(200 * time.Millisecond) // Your work goes here.
		report("releasing")
		// Unlike Unlock, a delayed attempt of this transaction cannot release the next turn's lock.
		retry("unlock", func(ctx context.Context) (any, error) {
			return client.Txn(ctx).If(mutex.IsOwner()).Then(clientv3.OpDelete(mutex.Key())).Commit()
		})
	}
}

// count adds one to the counter, exactly once, and returns the new value.
func count(client *clientv3.Client, mutex *concurrency.Mutex) int {
	read := retry("read", func(ctx context.Context) (*clientv3.GetResponse, error) { return client.Get(ctx, countKey) })
	next := 1
	var revision int64
	if len(read.Kvs) > 0 {
		next += must(strconv.Atoi(string(read.Kvs[0].Value)))
		revision = read.Kvs[0].ModRevision
	}
	// If the counter has changed under the lock, an earlier attempt was applied.
	unchanged := clientv3.Compare(clientv3.ModRevision(countKey), "=", revision)
	putOnce := clientv3.OpTxn([]clientv3.Cmp{unchanged}, []clientv3.Op{clientv3.OpPut(countKey, strconv.Itoa(next))}, nil)
	written := retry("write", func(ctx context.Context) (*clientv3.TxnResponse, error) {
		return client.Txn(ctx).If(mutex.IsOwner()).Then(putOnce).Commit()
	})
	if !written.Succeeded {
		log.Fatal("the lock was lost")
	}
	return next
}

// mirror lists the prefix and follows its changes. It lists again if a compaction has removed the next change.
func mirror(client *clientv3.Client) {
	for {
		list := retry("list", func(ctx context.Context) (*clientv3.GetResponse, error) {
			return client.Get(ctx, prefix, clientv3.WithPrefix())
		})
		revision := list.Header.Revision
		values := map[string]string{}
		for _, kv := range list.Kvs {
			values[string(kv.Key)] = string(kv.Value)
		}
		retry("watch", func(context.Context) (any, error) {
			ctx, cancel := context.WithCancel(client.Ctx())
			defer cancel()
			for response := range client.Watch(ctx, prefix, clientv3.WithPrefix(), clientv3.WithRev(revision+1)) {
				if response.CompactRevision != 0 {
					return nil, nil
				}
				if err := response.Err(); err != nil {
					return nil, err
				}
				for _, event := range response.Events {
					if event.Type == clientv3.EventTypePut {
						values[string(event.Kv.Key)] = string(event.Kv.Value)
					} else {
						delete(values, string(event.Kv.Key))
					}
					revision = event.Kv.ModRevision
					report("mirror", revision, string(must(json.Marshal(values))))
				}
			}
			return nil, errors.New("the stream has ended")
		})
	}
}

// retry repeats a request until it succeeds. A failed write may still be applied, so it must be safe to apply twice.
func retry[T any](name string, attempt func(context.Context) (T, error)) T {
	began := time.Now()
	for {
		ctx, cancel := context.WithTimeout(context.Background(), deadline)
		response, err := attempt(ctx)
		cancel()
		if err == nil {
			report("ok", name, time.Since(began).Milliseconds())
			return response
		}
		report("failed", name, err)
		time.Sleep(200 * time.Millisecond)
	}
}

func report(words ...any) {
	fmt.Print(time.Now().UnixMilli(), " ", fmt.Sprintln(words...))
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
