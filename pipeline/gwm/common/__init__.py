"""What every other folder uses: files on disks and buckets, errors, messages, values.

What only one folder needs belongs there.
"""

from gwm_model.released import add_former_modules

add_former_modules(__name__)
