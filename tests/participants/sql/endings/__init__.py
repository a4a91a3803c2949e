"""The parts of test_transaction_endings.py: the ways, the code that runs them, and the judge."""
