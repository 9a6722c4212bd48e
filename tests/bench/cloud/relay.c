/*
 * A model of the distance between zones: forwards TCP connections on loopback, and delays the bytes in each direction.
 *
 *     relay ONE_WAY_MS LISTEN_PORT TARGET_PORT
 *
 * Each member advertises the port of its relay as its peer URL. Unlike `tc netem`, this needs no kernel module.
 * The relays of the Rust harness cannot replace it, because tokio's timers round half a millisecond up to one or two.
 * Each direction of a connection has a thread, so a member that stops reading holds up no other connection.
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <err.h>
#include <math.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <pthread.h>
#include <signal.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

#define CHUNK_BYTES_MAX (256 << 10)
/* With so many chunks in flight, a direction stops reading, which passes backpressure on to the sender. */
#define CHUNKS_MAX 64

struct chunk {
    double due_s;
    /* Zero or less marks the end of the stream, which is delayed like data. */
    ssize_t bytes;
    char data[CHUNK_BYTES_MAX];
};

struct direction {
    int from, to;
};

static double delay_s;
static int target_port;

static double now_s(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static struct sockaddr_in loopback(int port) {
    return (struct sockaddr_in){.sin_family = AF_INET, .sin_port = htons(port), .sin_addr = {htonl(INADDR_LOOPBACK)}};
}

/* Copies one direction until either socket ends. */
static void *forward(void *argument) {
    const struct direction *direction = argument;
    struct chunk *ring = malloc(CHUNKS_MAX * sizeof *ring);
    if (!ring)
        err(1, "cannot allocate the buffers of a connection");
    uint64_t received = 0;
    uint64_t sent = 0;
    bool has_ended = false;
    for (;;) {
        struct chunk *oldest = sent < received ? &ring[sent % CHUNKS_MAX] : NULL;
        double left_s = oldest ? oldest->due_s - now_s() : 0;
        if (oldest && left_s <= 0) {
            if (oldest->bytes <= 0 || send(direction->to, oldest->data, oldest->bytes, MSG_NOSIGNAL) != oldest->bytes)
                break;
            sent++;
            continue;
        }

        /* Sleep until the oldest chunk is due or more bytes arrive. ppoll ignores a negative descriptor. */
        bool may_read = !has_ended && received - sent < CHUNKS_MAX;
        struct pollfd source = {.fd = may_read ? direction->from : -1, .events = POLLIN};
        struct timespec timeout = {.tv_sec = left_s, .tv_nsec = fmod(left_s, 1) * 1e9};
        if (ppoll(&source, 1, oldest ? &timeout : NULL, NULL) > 0) {
            struct chunk *newest = &ring[received++ % CHUNKS_MAX];
            newest->bytes = read(direction->from, newest->data, sizeof newest->data);
            newest->due_s = now_s() + delay_s;
            has_ended = newest->bytes <= 0;
        }
    }
    /* This also ends the opposite direction, which reads from that socket. */
    shutdown(direction->to, SHUT_RDWR);
    free(ring);
    return NULL;
}

static void *serve_connection(void *argument) {
    int client = (intptr_t)argument;
    int server = socket(AF_INET, SOCK_STREAM, 0);
    struct sockaddr_in target = loopback(target_port);
    if (connect(server, (struct sockaddr *)&target, sizeof target) == 0) {
        int on = 1;
        setsockopt(client, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on);
        setsockopt(server, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on);
        struct direction requests = {.from = client, .to = server};
        struct direction responses = {.from = server, .to = client};
        pthread_t thread;
        if (pthread_create(&thread, NULL, forward, &responses) != 0)
            errx(1, "cannot start a thread");
        forward(&requests);
        pthread_join(thread, NULL);
    }
    close(client);
    close(server);
    return NULL;
}

int main(int argc, char **argv) {
    if (argc != 4)
        errx(2, "usage: relay ONE_WAY_MS LISTEN_PORT TARGET_PORT");
    /* By default, Linux may prolong each sleep by 50 microseconds. */
    prctl(PR_SET_TIMERSLACK, 1000);
    prctl(PR_SET_PDEATHSIG, SIGKILL);
    delay_s = atof(argv[1]) / 1e3;
    target_port = atoi(argv[3]);

    int listener = socket(AF_INET, SOCK_STREAM, 0);
    struct sockaddr_in address = loopback(atoi(argv[2]));
    if (bind(listener, (struct sockaddr *)&address, sizeof address) != 0 || listen(listener, SOMAXCONN) != 0)
        err(1, "cannot listen on port %s", argv[2]);
    for (;;) {
        int client = accept(listener, NULL, NULL);
        if (client < 0)
            err(1, "cannot accept a connection");
        pthread_t thread;
        if (pthread_create(&thread, NULL, serve_connection, (void *)(intptr_t)client) != 0)
            errx(1, "cannot start a thread");
        pthread_detach(thread);
    }
}
