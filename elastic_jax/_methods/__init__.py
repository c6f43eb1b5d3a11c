"""Building blocks that several methods share.

They include bounds, dual variables, exchanges between workers, and meetings.
"""
