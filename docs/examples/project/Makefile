CFLAGS = -O2

dist/primes: primes.c
	mkdir -p dist
	$(CC) $(CFLAGS) -o $@ primes.c
