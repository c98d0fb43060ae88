#!/usr/bin/env bash
# The life cycle of a data set: a quota, an expiry rule, a snapshot, cold storage and an archive.
#
# Start `blockstore dev --nodes 3`. In a second terminal, run the `export` line that it prints, and then run this
# script in an empty directory. It adds disks to the nodes, so use it only with such a test cluster.
set -euo pipefail

# Ingest under a quota. Nothing is stored of the upload that exceeds it.
blockstore bucket create speech
blockstore bucket set-quota speech --bytes 10MiB --objects 1000
mkdir clips
for n in 1 2 3; do head -c 2M /dev/urandom > clips/$n.wav; done
blockstore cp -r clips/ speech:raw/
head -c 20M /dev/urandom > runaway.wav
blockstore put runaway.wav speech:raw/runaway.wav || echo "refused with exit code $?"
blockstore bucket show speech

# Preview a rule that expires temporary files, and then add it.
blockstore cp speech:raw/1.wav speech:clean/1.wav
echo "resampled 1.wav" | blockstore put - speech:tmp/job.log
blockstore bucket expire speech --prefix tmp/ --days 7 --dry-run
blockstore bucket expire speech --prefix tmp/ --days 7 --id scratch --yes
blockstore bucket rules speech

# Fix a version for training. Deleting makes room in the quota, but the snapshot keeps the data on disk.
blockstore snapshot create speech@v1
blockstore rm -r speech:raw/ --yes
blockstore du -s speech
blockstore ls -r speech@v1:

# Move the bucket to hard disks, for which directories stand in. With six or more nodes, prefer ec(4,2).
for node in 1 2 3; do
  mkdir hdd-$node
  blockstore node add-disk "$PWD/hdd-$node" --node $node --class hdd --yes
done
blockstore bucket set-policy speech 'ec(2,1,class=hdd)'
blockstore df

# The snapshot has moved with the bucket.
blockstore cp -r speech@v1:raw/ recalled/
diff -r clips recalled

# Archive the bucket. The repository then holds the only copy.
export BLOCKSTORE_BACKUP_PASSPHRASE='choose a better one'
blockstore backup init vault
blockstore archive create speech vault --yes
blockstore archive list
blockstore ls speech: || echo "refused with exit code $?"

# Recall it. Its expiry rule stays disabled until it is confirmed.
blockstore archive recall speech
blockstore bucket rules speech --confirm --yes
blockstore cp -r speech@v1:raw/ from-archive/
diff -r clips from-archive
