"""One application and one judge, for the simulated pairs and for those on real processes.

    shop.py       the application, which uses every package
    outside.py    its database, its card provider and its mail server
    journal.py    the outcome of each write that it makes
    books.py      its customers, who write down what they asked for and what they were told
    records.py    what the shop has stored, and what a backup holds of that
    balance.py    compares the books and the journal with those records
    judge.py      waits for them to balance, asks `doctor`, and tries every feature
    defects.py    the known defects, which are expected to fail some cases

`docs/internals/testing.md` explains how they fit together.
"""
