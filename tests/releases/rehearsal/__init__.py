"""The parts of `test_rehearsal.py`: a site, its customers, a report, and the manual that the operator follows."""
