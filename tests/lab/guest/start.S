/* The boot code: runs from the reset vector, switches to 32-bit mode, and calls `guest`. */
    .code16
    .section .start, "ax"
    .globl start
start:
    cli
    lgdtl %cs:(gdt_at - start)
    movl %cr0, %eax
    orb $1, %al
    movl %eax, %cr0
    ljmpl $8, $flat

    .code32
flat:
    movw $16, %ax
    movw %ax, %ds
    movw %ax, %es
    movw %ax, %ss
    movl $0x80000, %esp
    /* Zero the variables, because a reset does not clear memory. */
    movl $ram, %edi
    movl $ram_end, %ecx
    subl %edi, %ecx
    xorl %eax, %eax
    cld
    rep stosb
    call guest

    .globl on_tick
on_tick:
    pushl %eax
    movb $0x20, %al
    outb %al, $0x20
    popl %eax
    iretl

    .balign 8
gdt:
    .quad 0
    .quad 0x00cf9a000000ffff
    .quad 0x00cf92000000ffff
gdt_at:
    .word 23
    .long gdt

    .section .reset, "ax"
    /* A 16-bit near jump to the first byte of the ROM. */
    .byte 0xe9
    .word 0x10000 - 0xfff3
    .section .note.GNU-stack, "", @progbits
