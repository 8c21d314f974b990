# make check lints the protocol, and compares it with baseline.binpb (see make proto-baseline).
version: v2
lint:
  use: [STANDARD]
breaking:
  use: [FILE] # also protects the generated code of devices in other languages
