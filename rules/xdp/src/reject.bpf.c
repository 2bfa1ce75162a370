// Drops, before the kernel processes them, the packets that table netdev onemac would certainly
// drop: plain packets for a VIP whose slice belongs to another host. The rules decide the rest.
//
// Whatever is not parsed here passes: VLAN tags, IPv4 options, IPv6 extension headers, ICMP and
// ARP. So does a DNS NOTIFY. The checks are in the order given in docs/internals/ruleset.md, and
// `tests/same_as_rules.rs` compares the program with the rules.
//
// The few types and helpers are declared here, so that no kernel or library headers are needed.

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
enum { UDP_HEADER = 8 };
// The QR bit and the opcode of a DNS header, and their values in a NOTIFY (RFC 1996).
enum { DNS_KIND_MASK = 0xf8, DNS_KIND_NOTIFY = 4 << 3 };

// These numbers and layouts must match those in `src/table.rs`.
enum { MAX_SLICES = 4096, MAX_SERVICES = 66 };
enum affinity { CLIENT, NETWORK, CLIENT_PORT };
// The service number of a port whose packets are left to the rules.
enum { UNKNOWN = 0xff };

struct settings {
    // Deadline on the clock of bpf_ktime_get_coarse_ns, after which all packets pass.
    u64 until_ns;
    u32 slices, seed;
    // The VIP of each family. If there are several, `many4` or `many6` is set and `vips` is used.
    u32 vip4, vip6[4];
    u8 has4, has6, many4, many6;
    // Whether any service has ports, or the catch-all service hashes the client port.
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

// The services of a port. 0 is the catch-all service.
struct port {
    u8 udp, tcp;
};

// The ports that have the same high byte. Writing a block takes one system call.
struct port_block {
    struct port ports[256];
};

// Map definitions in libbpf's BTF format, where only the types matter.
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
    KIND(max_entries, 256);
    u32 *key;
    struct port_block *value;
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

// The kernel's jhash (include/linux/jhash.h) for whole words. rules/src/jhash.rs handles any bytes.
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

INLINE int is_vip(const u32 *address, int words) {
    struct address key = {};
    for (int i = 0; i < words; i++)
        key.words[i] = address[i];
    return map_lookup(&vips, &key) != 0;
}

// Drops the packet if its slice belongs to another host. `port` is the client port in network byte
// order, or 0 if it is not hashed.
INLINE int slice_verdict(const struct settings *config, u32 number, const u32 *client, int words,
                         u32 port, int has_port) {
    struct service *service = map_lookup(&services, &number);
    if (!service)
        return XDP_PASS;

    u32 hash, key[5];
    for (int i = 0; i < words; i++)
        key[i] = client[i];
    key[words] = port;
    if (service->affinity == CLIENT_PORT && has_port) {
        hash = jhash(key, words + 1, config->seed);
    } else if (service->affinity == NETWORK && words == 1) {
        // Clear the last byte of the address, which is the most significant one here.
        key[0] &= 0x00ffffff;
        hash = jhash(key, 1, config->seed);
    } else if (service->affinity == NETWORK) {
        hash = jhash(key, 2, config->seed);
    } else {
        hash = jhash(key, words, config->seed);
    }

    // The modulo changes nothing, but proves the bound to the verifier.
    u32 slice = (((u64)hash * config->slices) >> 32) % MAX_SLICES;
    if (!(service->foreign[slice / 32] & (1u << (slice % 32))))
        return XDP_PASS;

    // A stopped agent no longer renews the deadline, and then only the rules decide.
    if (coarse_ns() >= config->until_ns)
        return XDP_PASS;

    u64 *count = map_lookup(&dropped, &number);
    if (count)
        *count += 1;
    return XDP_DROP;
}

// The service of a packet with ports; UNKNOWN if that cannot be told here.
INLINE u32 service_of(u32 protocol, u32 port) {
    u32 high_byte = port >> 8;
    struct port_block *block = map_lookup(&ports, &high_byte);
    if (!block)
        return UNKNOWN;

    struct port *entry = &block->ports[port & 0xff];
    return protocol == IPPROTO_TCP ? entry->tcp : entry->udp;
}

// Returns the verdict for a packet to a VIP. `ports` holds both ports in network byte order.
INLINE int service_verdict(const struct settings *config, const u32 *client, int words,
                           u32 protocol, int unfragmented, u32 ports) {
    if (!config->by_port || !unfragmented || (protocol != IPPROTO_TCP && protocol != IPPROTO_UDP))
        return slice_verdict(config, 0, client, words, 0, 0);

    u32 service = service_of(protocol, __builtin_bswap16(ports >> 16));
    if (service == UNKNOWN)
        return XDP_PASS;
    return slice_verdict(config, service, client, words, ports & 0xffff, 1);
}

// Whether the frame holds the whole packet, including its ports. The rules require that too.
INLINE int is_whole(const u8 *ip, const u8 *end, u32 header, u32 length) {
    return length >= header + 4 && (u64)(end - ip) >= length;
}

// Whether a datagram may be a DNS NOTIFY request with one question, which the rules can accept in any
// slice. Hardly any other datagram has these bytes, so the port is left to the rules.
INLINE int may_be_notify(const u8 *udp, const u8 *end) {
    const u8 *dns = udp + UDP_HEADER;
    if (dns + 6 > end)
        return 0;
    return (dns[2] & DNS_KIND_MASK) == DNS_KIND_NOTIFY && dns[4] == 0 && dns[5] == 1;
}

INLINE int reject(struct xdp_md *ctx) {
    u8 *data = (u8 *)(long)ctx->data, *end = (u8 *)(long)ctx->data_end;
    // The shortest packet that can be dropped is an IPv4 header with two ports.
    if (data + ETH_HEADER + 24 > end)
        return XDP_PASS;

    u32 zero = 0;
    struct settings *config = map_lookup(&settings, &zero);
    if (!config)
        return XDP_PASS;
    // The rules relay misdirected packets.
    if (*(u32 *)(data + 2) != config->mac_end)
        return XDP_PASS;

    const u8 *ip = data + ETH_HEADER;
    u16 type = *(u16 *)(data + 12);
    const u32 *word = (const u32 *)ip;
    if (type == __builtin_bswap16(ETH_P_IP)) {
        if (!config->has4 || ip[0] != 0x45 || ip[9] == IPPROTO_ICMP)
            return XDP_PASS;
        if (!is_whole(ip, end, 20, __builtin_bswap16(*(u16 *)(ip + 2))))
            return XDP_PASS;
        if (config->many4 ? !is_vip(word + 4, 1) : word[4] != config->vip4)
            return XDP_PASS;
        if (ip[9] == IPPROTO_UDP && may_be_notify(ip + 20, end))
            return XDP_PASS;

        // Neither more fragments, nor an offset.
        int unfragmented = !(*(u16 *)(ip + 6) & __builtin_bswap16(0x3fff));
        return service_verdict(config, word + 3, 1, ip[9], unfragmented, word[5]);
    }

    if (type == __builtin_bswap16(ETH_P_IPV6)) {
        if (!config->has6 || data + ETH_HEADER + 44 > end)
            return XDP_PASS;

        u32 protocol = ip[6];
        // Extension headers, ICMPv6 and all that is rare are left to the rules.
        if (protocol != IPPROTO_TCP && protocol != IPPROTO_UDP)
            return XDP_PASS;
        if (!is_whole(ip, end, 40, 40 + __builtin_bswap16(*(u16 *)(ip + 4))))
            return XDP_PASS;
        if (config->many6 ? !is_vip(word + 6, 4)
                          : word[6] != config->vip6[0] || word[7] != config->vip6[1] ||
                            word[8] != config->vip6[2] || word[9] != config->vip6[3])
            return XDP_PASS;
        if (protocol == IPPROTO_UDP && may_be_notify(ip + 40, end))
            return XDP_PASS;
        return service_verdict(config, word + 2, 4, protocol, 1, word[10]);
    }
    return XDP_PASS;
}

// For drivers that split large frames into several buffers; kernels before 5.18 do not know it.
SECTION("xdp.frags") int onemac_frags(struct xdp_md *ctx) { return reject(ctx); }

SECTION("xdp") int onemac_reject(struct xdp_md *ctx) { return reject(ctx); }

SECTION("license") char license_text[] = "Dual MIT/GPL";
