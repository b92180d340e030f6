/* envdump: prints the environment variables in order, one per line, then copies stdin to stdout.
 * Tests that the host's environment does not leak into the guest. */
#include <stdio.h>

extern char **environ;

int main(void) {
    for (char **variable = environ; variable != NULL && *variable != NULL; variable++) {
        puts(*variable);
    }
    for (int byte = getchar(); byte != EOF; byte = getchar()) putchar(byte);
    return 0;
}
