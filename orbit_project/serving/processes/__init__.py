"""Runs several server processes behind one port.

A *supervisor* accepts the connections and hands them over, because the kernel would spread a few long-lived ones
unevenly. Each process regularly *reports* how many it has. The first report means that the process is *ready*, and
missing reports mean that it hangs.
"""
