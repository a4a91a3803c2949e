"""Short demos that inject faults into a throwaway cluster under load, on a schedule or from a dashboard.

They take their cluster, faults and audit from the drills. Only the script and the summary for a new user belong here.
"""
