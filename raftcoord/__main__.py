"""``python -m raftcoord`` runs the command line."""

from raftcoord_cli.entry import main

if __name__ == "__main__":
    main()
