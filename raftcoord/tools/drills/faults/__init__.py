"""The faults that drills inject. ``table.FAULTS`` lists them; the other modules carry them out."""
