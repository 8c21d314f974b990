/* Sign flipping as a comlad filter. Build it with: cc -O2 -o flip flip.c */
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>

/* All numbers are little-endian, as on x86 and ARM. */
struct header {
  uint32_t round, device, length, statistics;
};

int main(void) {
  struct header header;
  while (fread(&header, sizeof header, 1, stdin) == 1) {
    /* With statistics, the honest mean and standard deviation follow the update. */
    size_t count = (size_t)header.length * (header.statistics ? 3 : 1);
    double *update = malloc(count * sizeof *update);
    if (update == NULL || fread(update, sizeof *update, count, stdin) != count) return 1;

    for (size_t i = 0; i < header.length; i++) update[i] *= -2; /* the attack */

    fwrite(&header, sizeof header, 1, stdout);
    fwrite(update, sizeof *update, header.length, stdout);
    fflush(stdout);
    free(update);
  }
  return 0;
}
