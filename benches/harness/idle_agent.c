/* An agent that makes one model call, appends a byte to the file "called" and then sleeps. */

#include <arpa/inet.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

static const char BODY[] = "{\"model\":\"gpt-4o-mini\",\"max_completion_tokens\":100,"
                           "\"messages\":[{\"role\":\"user\",\"content\":\"two plus two?\"}]}";

int main(void) {
    const char *url = getenv("OPENAI_BASE_URL"), *key = getenv("OPENAI_API_KEY");
    unsigned short port;
    int path_at;
    if (!url || !key || sscanf(url, "http://127.0.0.1:%hu%n", &port, &path_at) != 1)
        return 1;
    struct sockaddr_in address = {AF_INET, htons(port), {htonl(INADDR_LOOPBACK)}};
    int server = socket(AF_INET, SOCK_STREAM, 0);
    if (connect(server, (struct sockaddr *)&address, sizeof address))
        return 2;
    dprintf(server,
            "POST %s/chat/completions HTTP/1.1\r\nhost: 127.0.0.1:%hu\r\nconnection: close\r\n"
            "authorization: Bearer %s\r\ncontent-type: application/json\r\n"
            "content-length: %zu\r\n\r\n%s",
            url + path_at, port, key, strlen(BODY), BODY);
    char response[1024];
    if (recv(server, response, 12, MSG_WAITALL) != 12 || memcmp(response, "HTTP/1.1 200", 12))
        return 3;
    while (read(server, response, sizeof response) > 0) {}
    close(server);
    if (write(open("called", O_WRONLY | O_APPEND), ".", 1) != 1)
        return 4;
    pause();
}
