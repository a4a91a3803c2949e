"""A drill that sends orders to joined services at a fixed rate, and counts those that fail during everyday events."""
