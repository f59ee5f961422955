# The disk is the host's, which others may have filled, and the VMs copy images that no pod uses yet.
imageGCHighThresholdPercent: 100
