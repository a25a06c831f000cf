/* A 64 KiB ROM that ends at 4 GiB, where the x86 reset vector is. Variables are in RAM. */
ENTRY(start)
SECTIONS
{
    .ram 0x100000 (NOLOAD) : { ram = .; *(.bss*) *(COMMON) ram_end = .; }
    . = 0xffff0000;
    .rom : { KEEP(*(.start)) *(.text*) *(.rodata*) }
    . = 0xfffffff0;
    .vector : { KEEP(*(.reset)) . = 16; }
    /DISCARD/ : { *(.comment) *(.note*) *(.eh_frame*) }
}
