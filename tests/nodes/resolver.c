// A resolver for LD_PRELOAD: `all.test` has two addresses, and the lookup of `slow.test` takes 2.5 s.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <netdb.h>
#include <string.h>
#include <unistd.h>

int getaddrinfo(const char *name, const char *port, const struct addrinfo *hints, struct addrinfo **found) {
    __typeof__(getaddrinfo) *real = dlsym(RTLD_NEXT, "getaddrinfo");
    if (strcmp(name, "all.test") == 0) {
        int error = real("127.0.0.2", port, hints, found);
        return error ? error : real("127.0.0.1", port, hints, &(*found)->ai_next);
    }
    if (strcmp(name, "slow.test") == 0) {
        usleep(2500000);
        return real("127.0.0.1", port, hints, found);
    }
    return EAI_NONAME;
}
