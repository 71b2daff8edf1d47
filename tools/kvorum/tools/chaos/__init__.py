"""`kvorum chaos`: injects faults into a cluster under load and checks what clients observed."""
