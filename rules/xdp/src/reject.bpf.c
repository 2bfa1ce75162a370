// Drops, before the kernel has made anything of a frame, what the rules of table netdev onemac would drop for certain:
// a plain packet for a shared address whose slice is another host's. All else passes, and the rules decide.
//
// So whatever is not understood here passes: VLAN tags, IPv4 options, IPv6 extension headers, ICMP, ARP. The order of the
// looks is that of docs/internals/ruleset.md, and `tests/same_as_rules.rs` holds both to each other.
//
// No header of the kernel or of a library is needed: the few types and helpers stand here.

typedef unsigned char u8;
typedef unsigned short u16;
typedef unsigned int u32;
typedef unsigned long long u64;

#define SECTION(name) __attribute__((section(name), used))
#define INLINE static inline __attribute__((always_inline))

// linux/bpf.h
enum { XDP_DROP = 1, XDP_PASS = 2 };
enum { BPF_MAP_TYPE_HASH = 1, BPF_MAP_TYPE_ARRAY = 2, BPF_MAP_TYPE_PERCPU_ARRAY = 6 };

struct xdp_md {
    u32 data, data_end, data_meta, ingress_ifindex, rx_queue_index, egress_ifindex;
};

static void *(*const map_lookup)(void *map, const void *key) = (void *)1;
static u64 (*const coarse_ns)(void) = (void *)160;

// linux/if_ether.h, linux/in.h
enum { ETH_HEADER = 14, ETH_P_IP = 0x0800, ETH_P_IPV6 = 0x86dd };
enum { IPPROTO_ICMP = 1, IPPROTO_TCP = 6, IPPROTO_UDP = 17 };

// What `src/table.rs` writes: both sides name these numbers and sizes alike.
enum { MAX_SLICES = 4096, MAX_SERVICES = 66 };
enum affinity { CLIENT, NETWORK, CLIENT_PORT };
// In the map of ports: nothing is known about this port here.
enum { UNKNOWN = 0xff };

struct settings {
    // Everything passes from then on, by the clock that bpf_ktime_get_coarse_ns reads.
    u64 until_ns;
    u32 slices, seed;
    // The only shared address of each family; if there are several, `many4` and `many6`, and the map has them.
    u32 vip4, vip6[4];
    u8 has4, has6, many4, many6;
    // Ports count: there are services by port, or the rest goes by client and port.
    u8 by_port;
    u8 padding[3];
    // The last four bytes of the cluster MAC.
    u32 mac_end;
};

struct service {
    u32 affinity;
    // A bit for each slice: 1 is another host's.
    u32 foreign[MAX_SLICES / 32];
};

// Which service has a port; 0 is the service that takes the rest.
struct port {
    u8 udp, tcp;
};

// Map definitions as BTF, the way of libbpf: what matters are the types.
#define KIND(name, value) int (*name)[value]

struct {
    KIND(type, BPF_MAP_TYPE_ARRAY);
    KIND(max_entries, 1);
    u32 *key;
    struct settings *value;
} settings SECTION(".maps");

struct {
    KIND(type, BPF_MAP_TYPE_HASH);
    KIND(max_entries, 128);
    struct address {
        u32 words[4];
    } *key;
    u8 *value;
} vips SECTION(".maps");

struct {
    KIND(type, BPF_MAP_TYPE_ARRAY);
    KIND(max_entries, 65536);
    u32 *key;
    struct port *value;
} ports SECTION(".maps");

struct {
    KIND(type, BPF_MAP_TYPE_ARRAY);
    KIND(max_entries, MAX_SERVICES);
    u32 *key;
    struct service *value;
} services SECTION(".maps");

// Dropped packets of each service.
struct {
    KIND(type, BPF_MAP_TYPE_PERCPU_ARRAY);
    KIND(max_entries, MAX_SERVICES);
    u32 *key;
    u64 *value;
} dropped SECTION(".maps");

// The kernel's jhash over whole words (include/linux/jhash.h), as rules/src/jhash.rs has it for any bytes.
INLINE u32 rol(u32 word, int by) { return (word << by) | (word >> (32 - by)); }

INLINE u32 jhash(const u32 *key, int words, u32 seed) {
    u32 a, b, c;
    a = b = c = 0xdeadbeef + words * 4 + seed;
    if (words > 3) {
        a += key[0], b += key[1], c += key[2];
        a -= c, a ^= rol(c, 4), c += b;
        b -= a, b ^= rol(a, 6), a += c;
        c -= b, c ^= rol(b, 8), b += a;
        a -= c, a ^= rol(c, 16), c += b;
        b -= a, b ^= rol(a, 19), a += c;
        c -= b, c ^= rol(b, 4), b += a;
        key += 3, words -= 3;
    }
    a += key[0];
    if (words > 1)
        b += key[1];
    if (words > 2)
        c += key[2];
    c ^= b, c -= rol(b, 14);
    a ^= c, a -= rol(c, 11);
    b ^= a, b -= rol(a, 25);
    c ^= b, c -= rol(b, 16);
    a ^= c, a -= rol(c, 4);
    b ^= a, b -= rol(a, 14);
    c ^= b, c -= rol(b, 24);
    return c;
}

INLINE int is_shared(const u32 *address, int words) {
    struct address key = {};
    for (int i = 0; i < words; i++)
        key.words[i] = address[i];
    return map_lookup(&vips, &key) != 0;
}

// By the client's words and its port (as on the wire, 0 if the port does not count) to the verdict.
INLINE int judge(const struct settings *set, u32 number, const u32 *client, int words, u32 port, int has_port) {
    struct service *service = map_lookup(&services, &number);
    if (!service)
        return XDP_PASS;
    u32 hash, key[5];
    for (int i = 0; i < words; i++)
        key[i] = client[i];
    key[words] = port;
    if (service->affinity == CLIENT_PORT && has_port) {
        hash = jhash(key, words + 1, set->seed);
    } else if (service->affinity == NETWORK && words == 1) {
        // Without the last byte, which comes last on the wire and so stands highest here.
        key[0] &= 0x00ffffff;
        hash = jhash(key, 1, set->seed);
    } else if (service->affinity == NETWORK) {
        hash = jhash(key, 2, set->seed);
    } else {
        hash = jhash(key, words, set->seed);
    }
    // There are at most so many; the verifier wants to see it.
    u32 slice = (((u64)hash * set->slices) >> 32) % MAX_SLICES;
    if (!(service->foreign[slice / 32] & (1u << (slice % 32))))
        return XDP_PASS;
    // An agent that has ended renews nothing: the rules alone decide then.
    if (coarse_ns() >= set->until_ns)
        return XDP_PASS;
    u64 *count = map_lookup(&dropped, &number);
    if (count)
        *count += 1;
    return XDP_DROP;
}

// The service of a packet with ports; UNKNOWN if that cannot be told here.
INLINE u32 service_of(u32 protocol, u32 port) {
    struct port *having = map_lookup(&ports, &port);
    if (!having)
        return UNKNOWN;
    return protocol == IPPROTO_TCP ? having->tcp : having->udp;
}

// The verdict on a packet for a shared address. `ports` are both of them, as on the wire.
INLINE int by_service(const struct settings *set, const u32 *client, int words, u32 protocol, int unbroken, u32 ports) {
    if (!set->by_port || !unbroken || (protocol != IPPROTO_TCP && protocol != IPPROTO_UDP))
        return judge(set, 0, client, words, 0, 0);
    u32 service = service_of(protocol, __builtin_bswap16(ports >> 16));
    return service == UNKNOWN ? XDP_PASS : judge(set, service, client, words, ports & 0xffff, 1);
}

// Whether a frame has all of a packet, and the packet its ports. The rules look at no other either.
INLINE int is_whole(const u8 *ip, const u8 *end, u32 header, u32 length) {
    return length >= header + 4 && (u64)(end - ip) >= length;
}

INLINE int reject(struct xdp_md *ctx) {
    u8 *data = (u8 *)(long)ctx->data, *end = (u8 *)(long)ctx->data_end;
    // The shortest packet that is judged is one of IPv4 with two ports.
    if (data + ETH_HEADER + 24 > end)
        return XDP_PASS;
    u32 zero = 0;
    struct settings *set = map_lookup(&settings, &zero);
    if (!set)
        return XDP_PASS;
    // The rules relay misdirected packets.
    if (*(u32 *)(data + 2) != set->mac_end)
        return XDP_PASS;

    const u8 *ip = data + ETH_HEADER;
    u16 type = *(u16 *)(data + 12);
    const u32 *word = (const u32 *)ip;
    if (type == __builtin_bswap16(ETH_P_IP)) {
        if (!set->has4 || ip[0] != 0x45 || ip[9] == IPPROTO_ICMP)
            return XDP_PASS;
        if (!is_whole(ip, end, 20, __builtin_bswap16(*(u16 *)(ip + 2))))
            return XDP_PASS;
        if (set->many4 ? !is_shared(word + 4, 1) : word[4] != set->vip4)
            return XDP_PASS;
        // Neither more fragments, nor an offset.
        int unbroken = !(*(u16 *)(ip + 6) & __builtin_bswap16(0x3fff));
        return by_service(set, word + 3, 1, ip[9], unbroken, word[5]);
    }
    if (type == __builtin_bswap16(ETH_P_IPV6)) {
        if (!set->has6 || data + ETH_HEADER + 44 > end)
            return XDP_PASS;
        u32 protocol = ip[6];
        // Extension headers, ICMPv6 and all that is rare are left to the rules.
        if (protocol != IPPROTO_TCP && protocol != IPPROTO_UDP)
            return XDP_PASS;
        if (!is_whole(ip, end, 40, 40 + __builtin_bswap16(*(u16 *)(ip + 4))))
            return XDP_PASS;
        if (set->many6 ? !is_shared(word + 6, 4)
                       : word[6] != set->vip6[0] || word[7] != set->vip6[1] || word[8] != set->vip6[2] ||
                             word[9] != set->vip6[3])
            return XDP_PASS;
        return by_service(set, word + 2, 4, protocol, 1, word[10]);
    }
    return XDP_PASS;
}

// For drivers that split large frames into several buffers; kernels before 5.18 do not know it.
SECTION("xdp.frags") int onemac_frags(struct xdp_md *ctx) { return reject(ctx); }

SECTION("xdp") int onemac_reject(struct xdp_md *ctx) { return reject(ctx); }

SECTION("license") char license_text[] = "Dual MIT/GPL";
