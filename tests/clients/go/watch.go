package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

var watchClaims = []claim{
	{"a watch reports changes with previous values", watchEvents},
	{"filters, created responses and progress work", watchOptions},
	{"a watch from a compacted revision reports the compaction", watchCompacted},
	{"fifty watchers on one stream get all events", manyWatchers},
}

func watchEvents(s *suite, ctx context.Context) {
	events := s.client.Watch(ctx, "watch/", clientv3.WithPrefix(), clientv3.WithPrevKV(), clientv3.WithCreatedNotify())
	check(receive(events, "created").Created, "the first answer says created")
	_, err := s.client.Put(ctx, "watch/a", "1")
	must(err, "put")
	_, err = s.client.Put(ctx, "watch/a", "2")
	must(err, "put")
	_, err = s.client.Delete(ctx, "watch/a")
	must(err, "delete")
	_, err = s.client.Txn(ctx).Then(clientv3.OpPut("watch/b", "3"), clientv3.OpPut("watch/c", "4")).Commit()
	must(err, "txn")
	seen := take(events, 5)
	describe := func(event *clientv3.Event) string {
		before := "-"
		if event.PrevKv != nil {
			before = string(event.PrevKv.Value)
		}
		return fmt.Sprint(event.Type, " ", string(event.Kv.Key), " ", string(event.Kv.Value), " ", before)
	}
	for i, want := range []string{"PUT watch/a 1 -", "PUT watch/a 2 1", "DELETE watch/a  2", "PUT watch/b 3 -", "PUT watch/c 4 -"} {
		equal("event", describe(seen[i]), want)
	}
	check(seen[0].IsCreate() && seen[1].IsModify(), "the first put creates, the second modifies")
	equal("a transaction is one revision", seen[3].Kv.ModRevision, seen[4].Kv.ModRevision)
}

func watchOptions(s *suite, ctx context.Context) {
	puts := s.client.Watch(ctx, "filter", clientv3.WithFilterDelete())
	deletes := s.client.Watch(ctx, "filter", clientv3.WithFilterPut(), clientv3.WithCreatedNotify())
	receive(deletes, "created")
	_, err := s.client.Put(ctx, "filter", "1")
	must(err, "put")
	_, err = s.client.Delete(ctx, "filter")
	must(err, "delete")
	last, err := s.client.Put(ctx, "filter", "2")
	must(err, "put")
	for i, event := range take(puts, 2) {
		equal("a put", string(event.Kv.Value), fmt.Sprint(i+1))
	}
	equal("a delete", take(deletes, 1)[0].Type, clientv3.EventTypeDelete)

	// The server sends progress only when all watchers of the stream are up to date.
	own := s.connect()
	defer own.Close()
	quiet := own.Watch(ctx, "quiet", clientv3.WithCreatedNotify())
	receive(quiet, "created")
	must(own.RequestProgress(ctx), "request progress")
	progress := receive(quiet, "progress")
	check(progress.IsProgressNotify(), "the answer is progress")
	check(progress.Header.Revision >= last.Header.Revision, "progress is at the current revision")
}

func watchCompacted(s *suite, ctx context.Context) {
	_, err := s.client.Put(ctx, "compacted", "1")
	must(err, "put")
	put, err := s.client.Put(ctx, "compacted", "2")
	must(err, "put")
	_, err = s.client.Compact(ctx, put.Header.Revision)
	must(err, "compact")
	answer := receive(s.client.Watch(ctx, "compacted", clientv3.WithRev(1)), "the refusal")
	check(answer.Canceled, "the watch is canceled")
	equal("the revision left", answer.CompactRevision, put.Header.Revision)
	check(errors.Is(answer.Err(), rpctypes.ErrCompacted), "the error: %v", answer.Err())
}

func manyWatchers(s *suite, ctx context.Context) {
	var channels []clientv3.WatchChan
	for range 50 {
		channel := s.client.Watch(ctx, "many/", clientv3.WithPrefix(), clientv3.WithCreatedNotify())
		receive(channel, "created")
		channels = append(channels, channel)
	}
	for i := range 20 {
		_, err := s.client.Put(ctx, fmt.Sprint("many/", i%5), fmt.Sprint(i))
		must(err, "put")
	}
	for _, channel := range channels {
		for i, event := range take(channel, 20) {
			equal("event", string(event.Kv.Value), fmt.Sprint(i))
		}
	}
}

// take waits for a number of events.
func take(channel clientv3.WatchChan, wanted int) []*clientv3.Event {
	var events []*clientv3.Event
	for len(events) < wanted {
		answer := receive(channel, "events")
		must(answer.Err(), "watch")
		events = append(events, answer.Events...)
	}
	equal("number of events", len(events), wanted)
	return events
}

// waitFor polls until the condition is true.
func waitFor(holds func() bool, what string) {
	deadline := time.Now().Add(waitMax)
	for !holds() {
		check(time.Now().Before(deadline), "%s: not within %v", what, waitMax)
		time.Sleep(5 * time.Millisecond)
	}
}
