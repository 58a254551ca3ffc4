// replay DEVICE <TRACE: reads at depth 1, and prints the number of counted requests that needed no slow disk.
//
// The counters of dm-cache mix the scan with the other reads, and count blocks instead of requests. So the
// data tells a hit: the fast disk (dm-zero) clears the buffer, and the slow disk (null_blk) leaves it alone.
#define _GNU_SOURCE
#include <err.h>
#include <fcntl.h>
#include <stdio.h>
#include <unistd.h>

enum { PAGE = 4096 };
static _Alignas(PAGE) char buffer[16 * PAGE];

int main(int argc, char **argv) {
    if (argc != 2) errx(2, "usage: replay DEVICE <TRACE");
    int device = open(argv[1], O_RDONLY | O_DIRECT);
    if (device < 0) err(1, "cannot open %s", argv[1]);
    unsigned long offset, bytes, is_counted, hits = 0, all_hits = 0;
    while (scanf("%lu %lu %lu", &offset, &bytes, &is_counted) == 3 && bytes <= sizeof buffer) {
        for (size_t at = 0; at < bytes; at += PAGE) buffer[at] = 1;
        if (pread(device, buffer, bytes, offset) != (ssize_t)bytes) err(1, "cannot read at %lu", offset);
        int is_hit = 1;
        for (size_t at = 0; at < bytes; at += PAGE) is_hit &= !buffer[at];
        hits += is_hit && is_counted;
        all_hits += is_hit;
    }
    if (!feof(stdin)) errx(1, "the trace has a bad line");
    warnx("%s: %lu hits with warm-up and scan", argv[1], all_hits);
    printf("%lu\n", hits);
}
