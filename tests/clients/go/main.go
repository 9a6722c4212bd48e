// Tests with the Go client clientv3 and its packages.
//
// ../driver.py runs this program, and describes the lines that the program prints for it.
package main

import (
	"bufio"
	"context"
	"fmt"
	"os"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

// waitMax is the longest time that an expected event may take.
const waitMax = 30 * time.Second

type suite struct {
	endpoint string
	client   *clientv3.Client
	driver   *bufio.Reader
}

// claim is a test with the sentence that it proves.
type claim struct {
	name string
	test func(*suite, context.Context)
}

func main() {
	s := &suite{endpoint: os.Args[len(os.Args)-1], driver: bufio.NewReader(os.Stdin)}
	s.client = s.connect()
	defer s.client.Close()
	for _, group := range [][]claim{kvClaims, watchClaims, leaseClaims, concurrencyClaims, wrapperClaims, maintenanceClaims, floodClaims} {
		for _, c := range group {
			ctx, cancel := context.WithTimeout(context.Background(), 2*waitMax)
			fmt.Fprintln(os.Stderr, "running:", c.name)
			c.test(s, ctx)
			cancel()
			fmt.Println("ok", c.name)
		}
	}
	fmt.Println("DONE")
}

func (s *suite) config() clientv3.Config {
	return clientv3.Config{
		Endpoints:   []string{s.endpoint},
		DialTimeout: waitMax,
		Logger:      zap.NewNop(),
	}
}

// connect returns a client with its own connection.
func (s *suite) connect() *clientv3.Client {
	client, err := clientv3.New(s.config())
	must(err, "connect")
	return client
}

// restart has the driver kill and restart the server, and waits until it serves.
func (s *suite) restart() {
	fmt.Println("RESTART")
	line, err := s.driver.ReadString('\n')
	must(err, "the driver's answer")
	check(line == "RESTARTED\n", "the driver answered %q", line)
}

// check ends the program with a text if the condition is false.
func check(holds bool, format string, values ...any) {
	if !holds {
		fail(format, values...)
	}
}

// equal ends the program if the values differ.
func equal[T comparable](what string, got, want T) {
	if got != want {
		fail("%s: got %v, want %v", what, got, want)
	}
}

// must ends the program if there is an error.
func must(err error, what string) {
	if err != nil {
		fail("%s: %v", what, err)
	}
}

func fail(format string, values ...any) {
	// The stack trace of a panic shows the place. The driver prints its end.
	panic(fmt.Sprintf(format, values...))
}

// receive waits for a value of a channel.
func receive[T any](channel <-chan T, what string) T {
	select {
	case value, open := <-channel:
		check(open, "%s: the channel ended", what)
		return value
	case <-time.After(waitMax):
		fail("%s: no value within %v", what, waitMax)
		panic("unreachable")
	}
}
