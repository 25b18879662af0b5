# A boot sector that counts its boots and its clean shutdowns in the first two bytes of the next sector.
        .code16
        .set READ, 0x0201
        .set WRITE, 0x0301
        .set BOOTS, 0x8000
        .set SHUTDOWNS, 0x8001
        # The ACPI registers, where SeaBIOS puts them on q35.
        .set STATUS, 0x600
        .set ENABLE, 0x602
        .set CONTROL, 0x604
        .set POWER_BUTTON, 0x100
        .set POWER_OFF, 0x2000

        xor %ax, %ax
        mov %ax, %ds
        mov %ax, %es
        mov $ENABLE, %dx
        mov $POWER_BUTTON, %ax
        out %ax, %dx
        mov $READ, %ax
        call transfer
        incb BOOTS
        mov $WRITE, %ax
        call transfer
idle:   sti
        hlt
        mov $STATUS, %dx
        in %dx, %ax
        test $POWER_BUTTON, %ax
        jz idle
        incb SHUTDOWNS
        mov $WRITE, %ax
        call transfer
        mov $CONTROL, %dx
        mov $POWER_OFF, %ax
        out %ax, %dx
        cli
        hlt

transfer:
        mov $BOOTS, %bx
        mov $2, %cx
        mov $0x80, %dx
        int $0x13
        ret

        .org 510
        .word 0xaa55
