"""The faults that drills inject. ``table.FAULTS`` lists them, and the other modules implement them."""
