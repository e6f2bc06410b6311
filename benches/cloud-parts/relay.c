// A network on loopback that passes everything on DELAY_NANOS after it arrived. It answers each line of its input, and ends with that:
//
//   udp PORT   the port at which other such nodes reach this one, and from which its packets come
//   tcp PORT   the port at which clients reach this server
//   late       of the packets since the last `late`: their number, and the median and p99 of the microseconds beyond the delay
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <err.h>
#include <errno.h>
#include <netinet/tcp.h>
#include <sched.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/queue.h>
#include <sys/timerfd.h>
#include <time.h>
#include <unistd.h>

enum { FILES_MAX = 4096, EVENTS_MAX = 64, READ_BYTES_MAX = 65536, QUEUED_BYTES_MAX = 64 << 20, LATE_MICROS_MAX = 100000 };
enum { UDP_BUFFER_BYTES = 4 << 20, NANOS_PER_SECOND = 1000000000 };

// Indexed by file descriptor.
static struct source {
  enum { INPUT, TIMER, NODE, LISTENER, STREAM } kind;
  int port;          // of the node or server behind it
  int other;         // a stream's other side
  int has_ended;     // whether the other side was told of this stream's end
  int64_t last_due;  // keeps the order of what it receives
} sources[FILES_MAX];
static int node_of_port[1 << 16];

// Without a port it is part of a stream, and then without bytes its end.
struct packet {
  TAILQ_ENTRY(packet) link;
  int64_t due;
  int outlet, port;
  size_t size;
  char bytes[];
};
static TAILQ_HEAD(packets, packet) queue = TAILQ_HEAD_INITIALIZER(queue);
static size_t queued_bytes;
static long late_counts[LATE_MICROS_MAX + 1];
static int poller;

static int must(int result, const char *what) {
  if (result < 0) err(1, "%s", what);
  return result;
}

static int64_t nanos(struct timespec time) { return (int64_t)time.tv_sec * NANOS_PER_SECOND + time.tv_nsec; }

// The kernel stamps arrivals by this clock.
static int64_t now(void) {
  struct timespec time;
  clock_gettime(CLOCK_REALTIME, &time);
  return nanos(time);
}

static struct sockaddr_in loopback(int port) {
  return (struct sockaddr_in){.sin_family = AF_INET, .sin_port = htons(port), .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
}

static void set(int file, int level, int option, int value) {
  must(setsockopt(file, level, option, &value, sizeof value), "setsockopt");
}

static void watch(int file, struct source source) {
  if (file >= FILES_MAX) errx(1, "more than %d sockets are open", FILES_MAX);
  sources[file] = source;
  if (source.kind == NODE || source.kind == STREAM) set(file, SOL_SOCKET, SO_TIMESTAMPNS, 1);
  if (source.kind == NODE) set(file, SOL_SOCKET, SO_RCVBUF, UDP_BUFFER_BYTES);
  if (source.kind == STREAM) set(file, IPPROTO_TCP, TCP_NODELAY, 1);
  must(epoll_ctl(poller, EPOLL_CTL_ADD, file, &(struct epoll_event){.events = EPOLLIN, .data.fd = file}), "epoll_ctl");
}

static int open_port(int type, uint16_t behind) {
  int file = must(socket(AF_INET, type, 0), "socket");
  struct sockaddr_in address = loopback(0);
  must(bind(file, &address, sizeof address), "bind");
  must(getsockname(file, &address, &(socklen_t){sizeof address}), "getsockname");
  if (type == SOCK_STREAM) must(listen(file, SOMAXCONN), "listen");
  else node_of_port[behind] = file;
  watch(file, (struct source){.kind = type == SOCK_STREAM ? LISTENER : NODE, .port = behind});
  return ntohs(address.sin_port);
}

static int late_micros(long rank) {
  int micros = 0;
  while (micros < LATE_MICROS_MAX && (rank -= late_counts[micros]) > 0) micros++;
  return micros;
}

// The next line comes only after the answer, so none waits unseen in stdio's buffer.
static void answer(void) {
  char line[64];
  uint16_t port;
  if (!fgets(line, sizeof line, stdin)) exit(0);
  if (sscanf(line, "udp %hu", &port) == 1) {
    printf("%d\n", open_port(SOCK_DGRAM, port));
  } else if (sscanf(line, "tcp %hu", &port) == 1) {
    printf("%d\n", open_port(SOCK_STREAM, port));
  } else if (!strcmp(line, "late\n")) {
    long total = 0;
    for (int micros = 0; micros <= LATE_MICROS_MAX; micros++) total += late_counts[micros];
    printf("%ld %d %d\n", total, late_micros((total + 1) / 2), late_micros(total - total / 100));
    memset(late_counts, 0, sizeof late_counts);
  } else {
    errx(1, "there is no command %s", line);
  }
  fflush(stdout);
}

static void admit(int listener) {
  int client = must(accept(listener, NULL, NULL), "accept"), server = must(socket(AF_INET, SOCK_STREAM, 0), "socket");
  struct sockaddr_in address = loopback(sources[listener].port);
  if (connect(server, &address, sizeof address) < 0) {
    close(client);
    close(server);
    return;
  }
  watch(client, (struct source){.kind = STREAM, .other = server});
  watch(server, (struct source){.kind = STREAM, .other = client});
}

static void receive(int file) {
  static char bytes[READ_BYTES_MAX];
  _Alignas(struct cmsghdr) char control[CMSG_SPACE(sizeof(struct timespec))];
  struct source *source = &sources[file];
  struct sockaddr_in sender = {0};
  struct msghdr message = {
      .msg_name = &sender, .msg_namelen = sizeof sender,
      .msg_iov = &(struct iovec){bytes, sizeof bytes}, .msg_iovlen = 1,
      .msg_control = control, .msg_controllen = sizeof control,
  };
  ssize_t size = recvmsg(file, &message, MSG_DONTWAIT);
  if (size < 0 && (errno == EAGAIN || source->kind == NODE)) return;
  int outlet = source->kind == NODE ? node_of_port[ntohs(sender.sin_port)] : source->other;
  if (!outlet) return;
  if (size <= 0 && source->kind == STREAM) {
    must(epoll_ctl(poller, EPOLL_CTL_DEL, file, NULL), "epoll_ctl");
    size = 0;
  }

  // The delay counts from the arrival, so the time that this process takes to wake up is part of it.
  struct cmsghdr *stamp = size ? CMSG_FIRSTHDR(&message) : NULL;
  int64_t due = (stamp ? nanos(*(struct timespec *)CMSG_DATA(stamp)) : now()) + DELAY_NANOS;
  if (due > source->last_due) source->last_due = due;

  struct packet *packet = malloc(sizeof *packet + size), *before;
  if (!packet || (queued_bytes += size) > QUEUED_BYTES_MAX) errx(1, "no room for %zu bytes under way", queued_bytes);
  *packet = (struct packet){.due = source->last_due, .outlet = outlet, .port = source->port, .size = size};
  memcpy(packet->bytes, bytes, size);
  TAILQ_FOREACH_REVERSE(before, &queue, packets, link) if (before->due <= packet->due) break;
  if (before) TAILQ_INSERT_AFTER(&queue, before, packet, link);
  else TAILQ_INSERT_HEAD(&queue, packet, link);
}

static void deliver(const struct packet *packet) {
  int outlet = packet->outlet;
  if (packet->port) {
    struct sockaddr_in address = loopback(packet->port);
    sendto(outlet, packet->bytes, packet->size, MSG_DONTWAIT, &address, sizeof address);
  } else if (packet->size) {
    // Other errors mean that the receiver has gone, which reading from it will show.
    ssize_t sent = send(outlet, packet->bytes, packet->size, MSG_DONTWAIT | MSG_NOSIGNAL);
    if (sent < 0 ? errno == EAGAIN : (size_t)sent < packet->size) errx(1, "a receiver's buffer is full");
  } else if (sources[outlet].has_ended) {
    close(sources[outlet].other);
    close(outlet);
  } else {
    shutdown(outlet, SHUT_WR);
    sources[sources[outlet].other].has_ended = 1;
  }
}

// Returns when the next packet is due, or 0.
static int64_t deliver_due(void) {
  for (struct packet *packet; (packet = TAILQ_FIRST(&queue));) {
    int64_t late = now() - packet->due;
    if (late < 0) return packet->due;
    late_counts[late / 1000 < LATE_MICROS_MAX ? late / 1000 : LATE_MICROS_MAX]++;
    deliver(packet);
    TAILQ_REMOVE(&queue, packet, link);
    queued_bytes -= packet->size;
    free(packet);
  }
  return 0;
}

int main(void) {
  // A network does not wait for a processor.
  if (sched_setscheduler(0, SCHED_FIFO, &(struct sched_param){.sched_priority = 1}) < 0)
    warn("no real-time priority, so busy processors will delay packets");
  // Unlike a timeout of epoll_wait, this timer is neither rounded to milliseconds nor given slack.
  int timer = must(timerfd_create(CLOCK_REALTIME, 0), "timerfd_create");
  poller = must(epoll_create1(0), "epoll_create1");
  watch(STDIN_FILENO, (struct source){.kind = INPUT});
  watch(timer, (struct source){.kind = TIMER});
  for (int64_t armed = 0;;) {
    struct epoll_event events[EVENTS_MAX];
    int count = epoll_wait(poller, events, EVENTS_MAX, -1);
    if (count < 0 && errno != EINTR) err(1, "epoll_wait");
    for (int n = 0; n < count; n++) {
      int file = events[n].data.fd;
      switch (sources[file].kind) {
        case INPUT: answer(); break;
        case LISTENER: admit(file); break;
        case NODE: case STREAM: receive(file); break;
        case TIMER: armed = -1; break;  // Setting it again clears it.
      }
    }
    int64_t due = deliver_due();
    struct itimerspec next = {.it_value = {due / NANOS_PER_SECOND, due % NANOS_PER_SECOND}};
    if (due != armed) must(timerfd_settime(timer, TFD_TIMER_ABSTIME, &next, NULL), "timerfd_settime");
    armed = due;
  }
}
