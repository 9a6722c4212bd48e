package main

import (
	"context"
	"fmt"
	"log"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

func main() {
	client := must(clientv3.NewFromURL("http://127.0.0.1:2379"))
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	must(client.Put(ctx, "color", "blue"))
	fmt.Println(string(must(client.Get(ctx, "color")).Kvs[0].Value))
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
