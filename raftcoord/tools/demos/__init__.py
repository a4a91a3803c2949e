"""Short demos that inject faults into a throwaway cluster under load."""
