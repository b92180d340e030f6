/* hello: prints a greeting and exits with 0. Used for first runs, smoke tests and the cold-start
 * benchmark.
 *
 * Usage: hello [NAME] */
#include <stdio.h>

int main(int argc, char **argv) {
    printf("hello, %s\n", argc > 1 ? argv[1] : "world");
    return 0;
}
