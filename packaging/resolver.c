/* Linked into the static binary. For the services of /etc/nsswitch.conf (myhostname, resolve, mdns), a static glibc loads the
 * host's modules, and crashes if they belong to another version. /etc/hosts and DNS need no module since glibc 2.34. */
#include <nss.h>

#if !__GLIBC_PREREQ(2, 34)
#error "the static binary must be built with glibc 2.34 or later"
#endif

__attribute__((constructor)) static void resolve_without_modules(void) {
    __nss_configure_lookup("hosts", "files dns");
}
