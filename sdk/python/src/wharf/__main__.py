"""`python -m wharf worker` and `python -m wharf relay`."""

import sys

from ._cli import main

if __name__ == "__main__":
    sys.exit(main())
