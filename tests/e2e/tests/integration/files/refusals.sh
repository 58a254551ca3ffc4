# shellcheck shell=bash
# Commands that must fail, and change no disk.
truncate --size 64M blank disk pool
printf XFSB >foreign
truncate --size 64M foreign
files format disk
files format pool --volume db --size 32Mi
cksum blank disk foreign cluster >sums
refused 'belongs to a cluster' files mount cluster --volume db m
refused 'belongs to a cluster' files format cluster --volume db --size 32Mi
refused 'basaltd files format' files mount blank m
# Data only at the very end of a disk of an odd size.
truncate --size 8200K odd
printf %512s end >>odd
refused 'unknown data' files format odd
refused 'no pool' files mount blank --volume db m
refused 'XFS' files format foreign
refused 'XFS' files format foreign --volume db --size 32Mi
refused 'XFS' files mount foreign m
refused 'files already' files format disk
refused 'without --volume' files mount disk --volume db m
refused 'without --volume' files format blank disk --volume db --size 32Mi
refused 'without --volume' "$BASALTD" pool inspect disk
# Files whose superblocks are both damaged.
printf BASALTFS >damaged
truncate --size 64M damaged
refused 'Basalt files' files format damaged --volume db --size 32Mi
refused 'mount point' files mount disk
refused '1MiB' files format blank --volume db --size 4096
refused '--volume' files format blank disk
refused '--volume' files format pool
refused '--volume' files mount pool m
refused 'files already' files format pool --volume db --size 32Mi
refused 'pool inspect' files mount pool --volume other m
cksum blank disk foreign cluster | cmp - sums

refused 'No such file' files mount disk missing
refused 'not a folder' files mount disk sums
start disk
echo data >m/file
mkdir second
refused 'in use' files mount disk second
refused 'is mounted there' files mount pool --volume db m
stop umount m

"$BASALTD" pool wipe disk --force disk
files format disk
start disk
test ! -e m/file
stop umount m
