"""One application and one judge, for the simulated pairs and for those on real processes.

    shop.py       the application, which uses every package
    outside.py    its database and its card provider
    books.py      its customers, who write down what they asked for and what they were told
    judge.py      compares those books with the shop's records, and tries every feature
    defects.py    the known defects, which are expected to fail some cases

`docs/internals/testing.md` explains how they fit together.
"""
