// crc32c PATH...: reads each file and prints "crc32c-in-hex  length  path".
#include "guest.h"
#include <fcntl.h>

static uint32_t table[256];

int main(int argc, char **argv) {
    for (uint32_t i = 0; i < 256; i++) {
        table[i] = i;
        for (int bit = 0; bit < 8; bit++)
            table[i] = table[i] >> 1 ^ (table[i] & 1 ? 0x82f63b78u : 0);
    }
    int missing = 0;
    for (int i = 1; i < argc; i++) {
        int fd = open(argv[i], O_RDONLY);
        if (fd < 0) {
            out_text("-  -  ");
            missing = 1;
        } else {
            static uint8_t chunk[1 << 16];
            uint32_t crc = 0xffffffffu;
            uint64_t len = 0;
            for (ssize_t n; (n = read(fd, chunk, sizeof chunk)) != 0; len += (uint64_t)n) {
                if (n < 0) fail(74, "cannot read ", argv[i]);
                for (ssize_t k = 0; k < n; k++) crc = crc >> 8 ^ table[(crc ^ chunk[k]) & 0xff];
            }
            close(fd);
            for (int shift = 28; shift >= 0; shift -= 4)
                out_bytes(&"0123456789abcdef"[~crc >> shift & 15], 1);
            out_text("  ");
            out_number(len);
            out_text("  ");
        }
        out_text(argv[i]);
        out_text("\n");
    }
    out_flush();
    return missing;
}
