/* The agent of the profile `agent` aborts on a panic and has no symbols for a backtrace, so it needs no unwind tables: half a megabyte. */
SECTIONS { /DISCARD/ : { *(.eh_frame) } } INSERT AFTER .text;
