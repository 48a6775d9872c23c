// Carries IPv4 packets between the tun devices of up to eight regions. See the script `wan`.
// Region R owns 10.77.R.0/24. Packets for any other address are dropped.
#define _GNU_SOURCE
#include <fcntl.h>
#include <linux/if.h>
#include <linux/if_tun.h>
#include <linux/virtio_net.h>
#include <poll.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

enum { MAX = 9, HEADER = sizeof(struct virtio_net_hdr) };

// One direction of a link. The relay shares these with the commands `set` and `bytes` through a file.
struct link {
    double delay;   // Seconds, one way.
    double rate;    // Bytes per second. Zero drops every packet.
    double loss;    // The probability that a packet is dropped.
    double buffer;  // The seconds of backlog beyond which packets are dropped.
    uint64_t bytes;
};

struct packet {
    struct packet *next;
    double due;
    int size;
    unsigned char data[];
};

static struct queue {
    struct packet *head, *tail;
    double busy_until;
} queues[MAX][MAX];
static volatile struct link (*links)[MAX];

static void die(const char *what) { perror(what); exit(2); }

static double now(void) {
    struct timespec t;
    clock_gettime(CLOCK_MONOTONIC, &t);
    return t.tv_sec + t.tv_nsec / 1e9;
}

static int region(const char *text) {
    int r = atoi(text);
    if (r < 1 || r >= MAX) { fprintf(stderr, "regions are numbered from 1 to %d\n", MAX - 1); exit(2); }
    return r;
}

// The kernel hands over several TCP segments at once. Each counts with its own headers.
static int wire_size(const unsigned char *data, int size) {
    const struct virtio_net_hdr *offload = (const void *)data;
    const unsigned char *ip = data + HEADER;
    size -= HEADER;
    if (!offload->gso_size) return size;
    int headers = (ip[0] & 15) * 4;
    headers += (ip[headers + 12] >> 4) * 4;
    return size + (size - headers - 1) / offload->gso_size * headers;
}

static void enqueue(int from, int count, const unsigned char *data, int size) {
    const unsigned char *ip = data + HEADER;
    int to = ip[18];
    if (size < HEADER + 20 || ip[0] >> 4 != 4 || ip[16] != 10 || ip[17] != 77 || to < 1 || to > count) return;
    volatile struct link *link = &links[from][to];
    struct queue *queue = &queues[from][to];
    double t = now(), start = queue->busy_until > t ? queue->busy_until : t;
    if (!link->rate || start - t > link->buffer || drand48() < link->loss) return;
    int bytes = wire_size(data, size);
    link->bytes += bytes;
    queue->busy_until = start + bytes / link->rate;
    struct packet *packet = malloc(sizeof *packet + size);
    if (!packet) die("malloc");
    *packet = (struct packet){.due = queue->busy_until + link->delay, .size = size};
    memcpy(packet->data, data, size);
    if (queue->head) queue->tail->next = packet; else queue->head = packet;
    queue->tail = packet;
}

static void carry(int count) {
    struct pollfd tuns[MAX];
    for (int r = 1; r <= count; r++) {
        struct ifreq request = {.ifr_flags = IFF_TUN | IFF_NO_PI | IFF_VNET_HDR};
        snprintf(request.ifr_name, IFNAMSIZ, "wan%d", r);
        int fd = open("/dev/net/tun", O_RDWR | O_NONBLOCK);
        if (fd < 0 || ioctl(fd, TUNSETIFF, &request) || ioctl(fd, TUNSETOFFLOAD, TUN_F_CSUM | TUN_F_TSO4)) die("tun");
        tuns[r] = (struct pollfd){.fd = fd, .events = POLLIN};
    }
    if (daemon(1, 0)) die("daemon");
    srand48(1);
    // The relay ends with its sandbox.
    for (;;) {
        double t = now(), next = t + 0.5;
        for (int from = 1; from <= count; from++)
            for (int to = 1; to <= count; to++) {
                struct packet *packet;
                while ((packet = queues[from][to].head) && packet->due <= t) {
                    (void)!write(tuns[to].fd, packet->data, packet->size);
                    queues[from][to].head = packet->next;
                    free(packet);
                }
                if (packet && packet->due < next) next = packet->due;
            }
        double wait = next - now();
        ppoll(tuns + 1, count, &(struct timespec){0, wait > 2e-4 ? wait * 1e9 : 2e5}, 0);
        static _Alignas(8) unsigned char data[HEADER + 65536];
        for (int r = 1; r <= count; r++)
            for (int i = 0, size; tuns[r].revents && i < 256 && (size = read(tuns[r].fd, data, sizeof data)) > 0; i++)
                enqueue(r, count, data, size);
    }
}

int main(int argc, char **argv) {
    size_t size = sizeof(struct link) * MAX * MAX;
    int fd = open("/run/wan/links", O_RDWR | O_CREAT, 0600);
    if (fd < 0 || ftruncate(fd, size)) die("/run/wan/links");
    if ((links = mmap(0, size, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0)) == MAP_FAILED) die("mmap");
    if (argc == 3 && !strcmp(argv[1], "carry")) {
        carry(region(argv[2]));
    } else if (argc == 8 && !strcmp(argv[1], "set")) {
        volatile struct link *link = &links[region(argv[2])][region(argv[3])];
        link->delay = atof(argv[4]) / 2e3;
        link->rate = atof(argv[5]) * 1e6 / 8;
        link->loss = atof(argv[6]) / 100;
        link->buffer = atof(argv[7]) / 1e3;
    } else if (argc >= 2 && !strcmp(argv[1], "bytes")) {
        unsigned long long sum = 0;
        for (int from = 1; from < MAX; from++)
            for (int to = 1; to < MAX; to++)
                if (argc < 4 || (from == region(argv[2]) && to == region(argv[3]))) sum += links[from][to].bytes;
        printf("%llu\n", sum);
    } else {
        return 2;
    }
}
