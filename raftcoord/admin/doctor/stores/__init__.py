"""Read-only access to the records in each kind of participant's store. participant_reader.py interprets them."""
