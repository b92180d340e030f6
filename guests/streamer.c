/* streamer: exercises common patterns of standard stream I/O.
 *
 * Usage: streamer cat       copies stdin to stdout one character at a time
 *        streamer lines N   prints N numbered lines
 *        streamer words     prints three lines, then loops forever
 *        streamer turns N   prints 0 to N-1 alternately to stdout and stderr, then a prompt
 *        streamer poll MS   waits up to MS milliseconds for input and prints the byte count
 *        streamer count     prints the length and FNV-1a hash of stdin
 *        streamer first     prints the first input line and exits
 *        streamer sorted    sorts the input lines */
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

static int words(void) {
    printf("one\n");
    printf("two\n");
    printf("three\n");
    volatile unsigned long x = 0;
    for (;;) x++;
}

static int turns(long n) {
    for (long i = 0; i < n; i++) {
        fprintf(i % 2 ? stderr : stdout, "%ld\n", i);
        fflush(stdout);
    }
    fputs("Name: ", stdout);
    return 0;
}

static int wait_for_input(int ms) {
    struct pollfd input = {.fd = STDIN_FILENO, .events = POLLIN};
    int ready = poll(&input, 1, ms);
    if (ready <= 0) {
        printf("nothing came\n");
        return 0;
    }
    char text[64];
    ssize_t got = read(STDIN_FILENO, text, sizeof text);
    printf("%d bytes came\n", (int)got);
    return 0;
}

static int count(void) {
    static unsigned char text[65536];
    unsigned long long bytes = 0, hash = 0xcbf29ce484222325ull;
    for (ssize_t got; (got = read(STDIN_FILENO, text, sizeof text)) > 0; bytes += (size_t)got)
        for (ssize_t i = 0; i < got; i++) hash = (hash ^ text[i]) * 0x100000001b3ull;
    printf("%llu %016llx\n", bytes, hash);
    return 0;
}

static int by_text(const void *a, const void *b) {
    return strcmp(*(char *const *)a, *(char *const *)b);
}

static int sorted(void) {
    size_t used = 0, room = 1024, size = 0;
    char **lines = malloc(room * sizeof *lines), *line = NULL;
    while (lines && getline(&line, &size, stdin) >= 0) {
        if (used == room) lines = realloc(lines, (room *= 2) * sizeof *lines);
        if (lines) lines[used++] = strdup(line);
    }
    if (!lines) return 1;
    qsort(lines, used, sizeof *lines, by_text);
    for (size_t i = 0; i < used; i++) fputs(lines[i], stdout);
    return 0;
}

int main(int argc, char **argv) {
    const char *what = argc > 1 ? argv[1] : "";
    long number = argc > 2 ? atol(argv[2]) : 0;
    if (!strcmp(what, "cat")) {
        for (int c; (c = getchar()) != EOF;) putchar(c);
        return 0;
    }
    if (!strcmp(what, "lines")) {
        for (long i = 0; i < number; i++) printf("line %ld\n", i);
        return 0;
    }
    if (!strcmp(what, "first")) {
        char line[256];
        if (fgets(line, sizeof line, stdin)) fputs(line, stdout);
        return 0;
    }
    if (!strcmp(what, "words")) return words();
    if (!strcmp(what, "turns")) return turns(number);
    if (!strcmp(what, "poll")) return wait_for_input((int)number);
    if (!strcmp(what, "count")) return count();
    if (!strcmp(what, "sorted")) return sorted();
    fprintf(stderr, "usage: streamer cat|lines|words|turns|poll|count|first|sorted [N]\n");
    return 2;
}
