/* Reads lines of `TYPE NAME`, and prints what this C library returns for each. TYPE is a number,
 * and 0 stands for the addresses of both families. */
#include <arpa/nameser.h>
#include <netdb.h>
#include <resolv.h>
#include <stdio.h>

/* Versions of a library differ in whether they tell a missing name from a missing record. */
static void failure(int is_temporary) {
    puts(is_temporary ? "error" : "none");
}

static void addresses(const char *name, int family) {
    struct addrinfo hints = {.ai_family = family, .ai_socktype = SOCK_STREAM, .ai_flags = AI_CANONNAME}, *found;
    char text[64];
    int error = getaddrinfo(name, NULL, &hints, &found);
    if (error) return failure(error == EAI_AGAIN || error == EAI_FAIL);
    for (struct addrinfo *one = found; one; one = one->ai_next) {
        getnameinfo(one->ai_addr, one->ai_addrlen, text, sizeof text, NULL, 0, NI_NUMERICHOST);
        printf("%s,", text);
    }
    puts(found->ai_canonname);
}

static void host(const struct addrinfo *address) {
    char name[256];
    int error = getnameinfo(address->ai_addr, address->ai_addrlen, name, sizeof name, NULL, 0, NI_NAMEREQD);
    if (error) return failure(error == EAI_AGAIN || error == EAI_FAIL);
    puts(name);
}

/* Prints `=` and the message's bytes, in decimal. */
static void message(const char *name, int type) {
    unsigned char answer[4096];
    int len = res_search(name, ns_c_in, type, answer, sizeof answer);
    if (len < 0) return failure(h_errno == TRY_AGAIN || h_errno == NO_RECOVERY);
    putchar('=');
    for (int at = 0; at < len; at++) printf(" %d", answer[at]);
    putchar('\n');
}

int main(void) {
    struct addrinfo numeric = {.ai_flags = AI_NUMERICHOST}, *address;
    char name[256];
    int type;
    while (scanf("%d %255s", &type, name) == 2) {
        if (getaddrinfo(name, NULL, &numeric, &address) == 0) host(address);
        else if (type == 0) addresses(name, AF_UNSPEC);
        else if (type == ns_t_a) addresses(name, AF_INET);
        else if (type == ns_t_aaaa) addresses(name, AF_INET6);
        else message(name, type);
    }
    return 0;
}
