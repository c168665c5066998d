"""One suite of faults for all Clerks.

test_faults -> workload -> a worker for each Clerk -> relay -> cluster
               its calls -> checker
"""
