CFLAGS = -O2 -g -Wall

.PHONY: test
test: check
	./check

check: check.o gcd.o
check.o gcd.o: gcd.h
