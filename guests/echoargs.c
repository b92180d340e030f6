/* echoargs: tests argument passing and exit codes. Prints each argument in brackets on its own
 * line. The exit code is the number of arguments, excluding argv[0]. */
#include <stdio.h>

int main(int argc, char **argv) {
    for (int i = 1; i < argc; i++) printf("[%s]\n", argv[i]);
    return argc - 1;
}
