#include <stdio.h>

#include "gcd.h"

int main(void) {
    unsigned found = gcd(84, 36);
    printf("gcd(84, 36) = %u\n", found);
    return found != 12;
}
