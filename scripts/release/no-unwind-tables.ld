/* The agent of the profile `agent` aborts on a panic and has no symbols for a backtrace, so it needs no unwind tables: half a megabyte. */
SECTIONS { /DISCARD/ : { *(.eh_frame .gcc_except_table .gcc_except_table.*) } } INSERT AFTER .text;
