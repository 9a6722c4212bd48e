/*
 * A model of small cloud volumes: a FUSE file system whose files "0" to "3" are disk images in memory.
 *
 *     disk CONTROL_FILE MOUNT_POINT
 *
 * disks.py puts a loop device on each image, so every FUSE read or write is one request of a block device. The model
 * copies the data at once, and delays only the reply. Each disk serves its requests in order, within a cap on requests
 * and a cap on bytes, and has no write cache. For example, if 120 writes arrive together at a disk of 120 IOPS, then
 * the next write waits for about a second, however small it is.
 */
#define _GNU_SOURCE
#include <err.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/fuse.h>
#include <math.h>
#include <poll.h>
#include <signal.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/mount.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

#define DISKS 4
#define DISK_BYTES (10ull << 30)
#define PAGE_BYTES 4096
#define REQUEST_BYTES_MAX (1 << 20)
/* More than all loop devices queue together, so FUSE itself never holds a request back. */
#define REQUESTS_MAX 2048
#define FIRST_DISK_NODE (FUSE_ROOT_ID + 1)
#define ATTRIBUTES_VALID_S 1000000

/* The control file, which disks.py maps too. It sets the caps while the model runs, and reads the counters. */
struct control {
    double latency_s;
    /* Zero removes both caps and the latency. */
    double iops;
    double bytes_per_s;
    /* How much unused time a disk saves up for a burst. */
    double burst_s;
    struct counters {
        double reads, read_bytes, writes, written_bytes;
    } disks[DISKS];
};

/* A read or write whose reply is not yet due. */
struct pending {
    double due_s;
    uint64_t request_id;
    /* The data of a read, or NULL for a write. */
    const char *data;
    uint32_t bytes;
    struct pending *next;
};

static volatile struct control *control;
static char *images;
static int fuse;
/* When each disk will have served all requests that it has received. */
static double free_at_s[DISKS];
/* Sorted by `due_s`. */
static struct pending *queue;

static double now_s(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

/* Books a request on a disk, and returns when the request completes. This function is the whole timing model. */
static double admit(int disk, uint32_t bytes) {
    double now = now_s();
    double iops = control->iops;
    if (iops == 0)
        return now;
    double start = fmax(free_at_s[disk], now - control->burst_s);
    free_at_s[disk] = start + fmax(1 / iops, bytes / control->bytes_per_s);
    /* The latency does not occupy the disk, so the latencies of concurrent requests overlap. */
    return fmax(now, start) + control->latency_s;
}

static void reply(uint64_t request_id, int error, const void *body, size_t bytes) {
    struct fuse_out_header header = {.len = sizeof header + bytes, .error = -error, .unique = request_id};
    struct iovec parts[] = {{&header, sizeof header}, {(void *)body, bytes}};
    /* ENOENT means that the kernel no longer waits for this reply, and ENODEV that the model was unmounted. */
    if (writev(fuse, parts, 2) < 0 && errno != ENOENT && errno != ENODEV)
        err(1, "cannot reply to a FUSE request");
}

static void reply_later(struct pending request) {
    struct pending **link = &queue;
    while (*link && (*link)->due_s <= request.due_s)
        link = &(*link)->next;
    request.next = *link;
    *link = malloc(sizeof request);
    if (!*link)
        err(1, "cannot queue a request");
    **link = request;
}

static void send_due_replies(void) {
    while (queue && queue->due_s <= now_s()) {
        struct pending *request = queue;
        struct fuse_write_out written = {.size = request->bytes};
        if (request->data)
            reply(request->request_id, 0, request->data, request->bytes);
        else
            reply(request->request_id, 0, &written, sizeof written);
        queue = request->next;
        free(request);
    }
}

static void read_image(const struct fuse_in_header *header, const struct fuse_read_in *request) {
    int disk = header->nodeid - FIRST_DISK_NODE;
    if (request->offset + request->size > DISK_BYTES) {
        reply(header->unique, EINVAL, NULL, 0);
        return;
    }
    control->disks[disk].reads += 1;
    control->disks[disk].read_bytes += request->size;
    const char *data = images + disk * DISK_BYTES + request->offset;
    reply_later((struct pending){admit(disk, request->size), header->unique, data, request->size, NULL});
}

static void write_image(const struct fuse_in_header *header, const struct fuse_write_in *request) {
    static char zeros[REQUEST_BYTES_MAX];
    int disk = header->nodeid - FIRST_DISK_NODE;
    if (request->offset + request->size > DISK_BYTES) {
        reply(header->unique, ENOSPC, NULL, 0);
        return;
    }
    control->disks[disk].writes += 1;
    control->disks[disk].written_bytes += request->size;

    /* Servers fill large files with zeros. A released page reads as zeros too, and needs no memory. */
    char *target = images + disk * DISK_BYTES + request->offset;
    const void *data = request + 1;
    bool is_zero_pages = request->size % PAGE_BYTES == 0 && memcmp(data, zeros, request->size) == 0;
    if (!is_zero_pages || madvise(target, request->size, MADV_DONTNEED) != 0)
        memcpy(target, data, request->size);
    reply_later((struct pending){admit(disk, request->size), header->unique, NULL, request->size, NULL});
}

static struct fuse_attr attributes(uint64_t node) {
    uint32_t mode = node == FUSE_ROOT_ID ? S_IFDIR | 0700 : S_IFREG | 0600;
    return (struct fuse_attr){.ino = node, .size = DISK_BYTES, .nlink = 1, .mode = mode};
}

static void look_up(uint64_t request_id, const char *name) {
    int disk = name[0] - '0';
    if (disk < 0 || disk >= DISKS || name[1] != '\0') {
        reply(request_id, ENOENT, NULL, 0);
        return;
    }
    struct fuse_entry_out entry = {
        .nodeid = FIRST_DISK_NODE + disk,
        .entry_valid = ATTRIBUTES_VALID_S,
        .attr_valid = ATTRIBUTES_VALID_S,
        .attr = attributes(FIRST_DISK_NODE + disk),
    };
    reply(request_id, 0, &entry, sizeof entry);
}

static void serve(const struct fuse_in_header *header) {
    const void *body = header + 1;
    switch (header->opcode) {
    case FUSE_INIT: {
        /* Without asynchronous direct I/O, a loop device would send only one request at a time. */
        struct fuse_init_out features = {
            .major = 7,
            .minor = 31,
            .flags = FUSE_ASYNC_READ | FUSE_BIG_WRITES | FUSE_ASYNC_DIO | FUSE_MAX_PAGES,
            .max_background = REQUESTS_MAX,
            .congestion_threshold = REQUESTS_MAX,
            .max_write = REQUEST_BYTES_MAX,
            .max_pages = REQUEST_BYTES_MAX / PAGE_BYTES,
        };
        reply(header->unique, 0, &features, sizeof features);
        break;
    }
    case FUSE_LOOKUP:
        look_up(header->unique, body);
        break;
    case FUSE_GETATTR:
    case FUSE_SETATTR: {
        struct fuse_attr_out found = {.attr_valid = ATTRIBUTES_VALID_S, .attr = attributes(header->nodeid)};
        reply(header->unique, 0, &found, sizeof found);
        break;
    }
    case FUSE_OPEN: {
        /* A page cache below the loop device would hide requests from the model. */
        struct fuse_open_out opened = {.open_flags = FOPEN_DIRECT_IO};
        reply(header->unique, 0, &opened, sizeof opened);
        break;
    }
    case FUSE_READ:
        read_image(header, body);
        break;
    case FUSE_WRITE:
        write_image(header, body);
        break;
    case FUSE_FORGET:
    case FUSE_BATCH_FORGET:
    case FUSE_INTERRUPT:
        /* The kernel expects no reply to these. */
        break;
    default:
        reply(header->unique, ENOSYS, NULL, 0);
    }
}

/* Sleeps until a request arrives or a reply is due. */
static void wait_for_work(void) {
    double left_s = queue ? fmax(queue->due_s - now_s(), 0) : 0;
    struct timespec timeout = {.tv_sec = left_s, .tv_nsec = fmod(left_s, 1) * 1e9};
    ppoll(&(struct pollfd){.fd = fuse, .events = POLLIN}, 1, queue ? &timeout : NULL, NULL);
}

int main(int argc, char **argv) {
    if (argc != 3)
        errx(2, "usage: disk CONTROL_FILE MOUNT_POINT");
    /* By default, Linux may prolong each sleep by 50 microseconds. */
    prctl(PR_SET_TIMERSLACK, 1000);
    prctl(PR_SET_PDEATHSIG, SIGKILL);

    control = mmap(NULL, sizeof *control, PROT_READ | PROT_WRITE, MAP_SHARED, open(argv[1], O_RDWR), 0);
    if (control == MAP_FAILED)
        err(1, "cannot map %s", argv[1]);
    images = mmap(NULL, DISKS * DISK_BYTES, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    if (images == MAP_FAILED)
        err(1, "cannot reserve addresses for the disk images");
    fuse = open("/dev/fuse", O_RDWR | O_NONBLOCK);
    if (fuse < 0)
        err(1, "cannot open /dev/fuse");
    char options[100];
    snprintf(options, sizeof options, "fd=%d,rootmode=40000,user_id=0,group_id=0", fuse);
    if (mount("model", argv[2], "fuse", 0, options) != 0)
        err(1, "cannot mount %s", argv[2]);

    static _Alignas(struct fuse_in_header) char request[REQUEST_BYTES_MAX + PAGE_BYTES];
    for (;;) {
        send_due_replies();
        if (read(fuse, request, sizeof request) > 0)
            serve((const struct fuse_in_header *)request);
        else if (errno == ENODEV)
            return 0; /* The model was unmounted. */
        else
            wait_for_work();
    }
}
