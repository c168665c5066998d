"""One suite of faults for all Clerks.

a test case -> workload -> a worker for each Clerk -> relay -> cluster
               its calls -> checker
"""
