/* A guest without an operating system: writes numbered, checksummed records to each of its disks.
 *
 * It runs as the machine's firmware, so it boots in a tenth of a second, even under nested
 * emulation. It supports the disks that Proxmox VE gives a VM: virtio-scsi with one disk per
 * controller, or virtio-blk. Record n goes to the nth 4 KiB block, wrapping around at the end of
 * the disk; `records.py` verifies them. It writes four records at a time, then flushes the disk's
 * cache, and reads one record back.
 *
 * It logs these lines to the debug console (port 0xe9):
 *     boot NONCE          once per boot; every record of this boot contains NONCE
 *     disk D N            the records up to N are flushed on disk D
 *     error D WHAT STATUS a request failed, or a record that was read back is wrong
 */
typedef unsigned char u8;
typedef unsigned short u16;
typedef unsigned int u32;
typedef unsigned long long u64;

enum { SECTOR = 512, BLOCK = 4096, SECTORS = BLOCK / SECTOR, AT_ONCE = 4, DISKS = 4, LONGEST_QUEUE = 1024 };

static inline void out8(u16 port, u8 value) { __asm__ volatile("outb %0, %1" ::"a"(value), "Nd"(port)); }
static inline void out16(u16 port, u16 value) { __asm__ volatile("outw %0, %1" ::"a"(value), "Nd"(port)); }
static inline void out32(u16 port, u32 value) { __asm__ volatile("outl %0, %1" ::"a"(value), "Nd"(port)); }
static inline u16 in16(u16 port) { u16 v; __asm__ volatile("inw %1, %0" : "=a"(v) : "Nd"(port)); return v; }
static inline u32 in32(u16 port) { u32 v; __asm__ volatile("inl %1, %0" : "=a"(v) : "Nd"(port)); return v; }

void *memset(void *to, int value, u32 size) {
    for (u8 *at = to; size--;) *at++ = (u8)value;
    return to;
}

/* ---- the log ---- */

static void say(const char *text) { while (*text) out8(0xe9, (u8)*text++); }

static void say_number(u32 number) {
    char text[12], *at = text + 11;
    *at = 0;
    do *--at = (char)('0' + number % 10); while (number /= 10);
    say(" ");
    say(at);
}

/* ---- time: a 100 Hz timer interrupt, so that waiting uses no CPU ---- */

extern void on_tick(void);
static struct { u16 low, selector, type, high; } __attribute__((packed)) interrupts[33];

static void begin_ticks(void) {
    u32 handler = (u32)on_tick;
    interrupts[32].low = (u16)handler;
    interrupts[32].selector = 8;
    interrupts[32].type = 0x8e00;
    interrupts[32].high = (u16)(handler >> 16);
    struct { u16 size; u32 at; } __attribute__((packed)) table = { sizeof interrupts - 1, (u32)interrupts };
    __asm__ volatile("lidt %0" ::"m"(table));
    /* Make the local APIC pass on interrupts from the legacy PIC. */
    *(volatile u32 *)0xfee000f0 = 0x1ff;
    *(volatile u32 *)0xfee00350 = 0x700;
    out8(0x20, 0x11); out8(0x21, 32); out8(0x21, 4); out8(0x21, 1); out8(0x21, 0xfe);
    out8(0xa0, 0x11); out8(0xa1, 40); out8(0xa1, 2); out8(0xa1, 1); out8(0xa1, 0xff);
    out8(0x43, 0x34); out8(0x40, 11932 & 0xff); out8(0x40, 11932 >> 8);
}

static void sleep(void) { __asm__ volatile("sti; hlt; cli" ::: "memory"); }

/* ---- virtio, using the legacy interface ---- */

struct descriptor { u64 at; u32 size; u16 flags, next; };
enum { NEXT = 1, DEVICE_WRITES = 2 };

/* The buffers of one request. Slot n uses descriptors 4n to 4n+3. */
struct slot {
    u8 header[64] __attribute__((aligned(64)));
    u8 answer[128];
    u8 data[BLOCK] __attribute__((aligned(BLOCK)));
};

static struct disk {
    int scsi;
    u16 port, size, seen;
    u32 blocks, done, next;
    u8 ring[LONGEST_QUEUE * 26 + 2 * BLOCK] __attribute__((aligned(BLOCK)));
    struct slot slots[AT_ONCE];
} disks[DISKS];
static u32 count, nonce;

enum { QUEUE_AT = 8, QUEUE_SIZE = 12, QUEUE = 14, NOTIFY = 16, STATUS = 18, CONFIG = 20 };

static u32 pci(u32 device, u32 at) { out32(0xcf8, 0x80000000u | device << 11 | at); return in32(0xcfc); }
static void set_pci(u32 device, u32 at, u32 value) {
    out32(0xcf8, 0x80000000u | device << 11 | at);
    out32(0xcfc, value);
}

static u16 *available(struct disk *disk) { return (u16 *)(disk->ring + disk->size * 16); }
static volatile u16 *used(struct disk *disk) {
    u32 end = disk->size * 16u + 6 + 2u * disk->size;
    return (u16 *)(disk->ring + ((end + BLOCK - 1) & ~(BLOCK - 1u)));
}

static void find_disks(void) {
    for (u32 device = 0; device < 32 && count < DISKS; device++) {
        u32 id = pci(device, 0);
        if (id != 0x10011af4 && id != 0x10041af4) continue;
        struct disk *disk = &disks[count];
        disk->scsi = id == 0x10041af4;
        disk->port = (u16)(0xc000 + count * 0x100);
        set_pci(device, 0x10, disk->port);
        set_pci(device, 4, 5); /* enable I/O ports and bus mastering */
        out8(disk->port + STATUS, 0);
        out8(disk->port + STATUS, 3);
        out32(disk->port + 4, 0);
        u16 queue = disk->scsi ? 2 : 0;
        out16(disk->port + QUEUE, queue);
        disk->size = in16(disk->port + QUEUE_SIZE);
        available(disk)[0] = 1; /* no interrupts */
        out32(disk->port + QUEUE_AT, (u32)disk->ring / BLOCK);
        out8(disk->port + STATUS, 7);
        count++;
    }
}

/* Queues a request: the SCSI `command` at `sector`, or its virtio-blk equivalent. */
enum { READ = 0x28, WRITE = 0x2a, FLUSH = 0x35, CAPACITY = 0x25 };

static void ask(struct disk *disk, u32 number, u8 command, u32 sector) {
    struct slot *slot = &disk->slots[number];
    struct descriptor *chain = (struct descriptor *)disk->ring + number * 4;
    memset(slot->header, 0, sizeof slot->header);
    memset(slot->answer, 0xff, sizeof slot->answer);
    u32 header, answer, data = command == FLUSH ? 0 : command == CAPACITY ? 8 : BLOCK;
    if (disk->scsi) {
        header = 51;
        answer = 108;
        slot->header[0] = 1;
        slot->header[2] = 0x40;
        slot->header[8] = (u8)number;
        u8 *cdb = slot->header + 19;
        cdb[0] = command;
        for (int n = 0; n < 4; n++) cdb[2 + n] = (u8)(sector >> (24 - 8 * n));
        cdb[8] = command == READ || command == WRITE ? SECTORS : 0;
    } else {
        header = 16;
        answer = 1;
        slot->header[0] = command == WRITE ? 1 : command == FLUSH ? 4 : 0;
        *(u32 *)(slot->header + 8) = sector;
    }
    /* Device-readable buffers must come before device-writable ones. */
    u32 n = 0;
    chain[n++] = (struct descriptor){ (u32)slot->header, header, NEXT, 0 };
    if (data && command == WRITE) chain[n++] = (struct descriptor){ (u32)slot->data, data, NEXT, 0 };
    struct descriptor status = { (u32)slot->answer, answer, NEXT | DEVICE_WRITES, 0 };
    struct descriptor in = { (u32)slot->data, data, NEXT | DEVICE_WRITES, 0 };
    int reads = data && command != WRITE;
    if (reads && !disk->scsi) chain[n++] = in;
    chain[n++] = status;
    if (reads && disk->scsi) chain[n++] = in;
    for (u32 i = 0; i < n; i++) chain[i].next = (u16)(number * 4 + i + 1);
    chain[n - 1].flags &= ~NEXT;
    u16 *ring = available(disk);
    ring[2 + ring[1] % disk->size] = (u16)(number * 4);
    __asm__ volatile("" ::: "memory");
    ring[1]++;
}

static void notify(struct disk *disk) { out16(disk->port + NOTIFY, disk->scsi ? 2 : 0); }

static int is_busy(struct disk *disk) { return used(disk)[1] != available(disk)[1]; }

static void await_all(void) {
    for (u32 d = 0; d < count; d++) {
        while (is_busy(&disks[d])) sleep();
    }
}

/* Returns 0 if the request in this slot succeeded. */
static u32 failure(struct disk *disk, u32 number) {
    u8 *answer = disk->slots[number].answer;
    return disk->scsi ? (u32)answer[11] << 8 | answer[10] : answer[0];
}

static void complain(u32 d, const char *what, u32 status) {
    say("error");
    say_number(d);
    say(" ");
    say(what);
    say_number(status);
    say("\n");
}

/* ---- records ---- */

static u32 sum(const u32 *words) {
    u32 sum = 2166136261u;
    for (u32 n = 0; n < SECTOR / 4 - 1; n++) sum = (sum ^ words[n]) * 16777619u;
    return sum;
}

/* Each sector: "rec\n", the nonce, the record number, the sector index, a pattern, a checksum. */
static void fill(u8 *data, u32 record) {
    for (u32 sector = 0; sector < SECTORS; sector++) {
        u32 *words = (u32 *)(data + sector * SECTOR);
        words[0] = 0x0a636572;
        words[1] = nonce;
        words[2] = record;
        words[3] = sector;
        u32 pattern = record * 8 + sector + 1;
        for (u32 n = 4; n < SECTOR / 4 - 1; n++) words[n] = pattern = pattern * 1664525u + 1013904223u;
        words[SECTOR / 4 - 1] = sum(words);
    }
}

static int is_record(const u8 *data, u32 record) {
    for (u32 sector = 0; sector < SECTORS; sector++) {
        const u32 *words = (const u32 *)(data + sector * SECTOR);
        if (words[1] != nonce || words[2] != record || words[3] != sector || words[SECTOR / 4 - 1] != sum(words))
            return 0;
    }
    return 1;
}

static void read_size(u32 d) {
    struct disk *disk = &disks[d];
    if (!disk->scsi) {
        disk->blocks = in32(disk->port + CONFIG) / SECTORS;
        return;
    }
    /* Retry, because a SCSI disk answers its first command with a power-on unit attention. */
    for (int tries = 0; tries < 3; tries++) {
        ask(disk, 0, CAPACITY, 0);
        notify(disk);
        while (is_busy(disk)) sleep();
        if (!failure(disk, 0)) break;
    }
    if (failure(disk, 0)) complain(d, "capacity", failure(disk, 0));
    u8 *last = disk->slots[0].data;
    disk->blocks = (((u32)last[0] << 24 | last[1] << 16 | last[2] << 8 | last[3]) + 1) / SECTORS;
}

void guest(void) {
    begin_ticks();
    __asm__ volatile("rdtsc" : "=a"(nonce)::"edx");
    say("boot");
    say_number(nonce);
    say("\n");
    find_disks();
    for (u32 d = 0; d < count; d++) read_size(d);
    for (u32 first = 1;; first += AT_ONCE) {
        for (u32 d = 0; d < count; d++) {
            for (u32 n = 0; n < AT_ONCE; n++) {
                fill(disks[d].slots[n].data, first + n);
                ask(&disks[d], n, WRITE, (first + n) % disks[d].blocks * SECTORS);
            }
            notify(&disks[d]);
        }
        await_all();
        for (u32 d = 0; d < count; d++) {
            for (u32 n = 0; n < AT_ONCE; n++)
                if (failure(&disks[d], n)) complain(d, "write", failure(&disks[d], n));
            ask(&disks[d], 0, FLUSH, 0);
            notify(&disks[d]);
        }
        await_all();
        /* Read back an older record, a different one each time. */
        u32 old = first > 64 ? first - first / AT_ONCE % 61 : first;
        for (u32 d = 0; d < count; d++) {
            if (failure(&disks[d], 0)) complain(d, "flush", failure(&disks[d], 0));
            say("disk");
            say_number(d);
            say_number(first + AT_ONCE - 1);
            say("\n");
            ask(&disks[d], 0, READ, old % disks[d].blocks * SECTORS);
            notify(&disks[d]);
        }
        await_all();
        for (u32 d = 0; d < count; d++) {
            if (failure(&disks[d], 0)) complain(d, "read", failure(&disks[d], 0));
            else if (!is_record(disks[d].slots[0].data, old)) complain(d, "record", old);
        }
    }
}
