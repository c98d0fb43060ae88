"""OpenTofu with Terraform's AWS provider and the S3 state backend."""

from __future__ import annotations

import json
from contextlib import closing

from blockstore import Expiry
from tests.support.s3.versions import BucketClient
from tests.system.s3.gateways import S3GatewayProcess
from tests.system.s3.programs import OpenTofu, boto

CONFIGURATION = """
terraform {
  required_providers {
    aws = { source = "registry.terraform.io/hashicorp/aws" }
  }
  backend "s3" {
    bucket                      = "BUCKET"
    key                         = "state"
    encrypt                     = true
    use_lockfile                = true
    use_path_style              = true
    skip_credentials_validation = true
    skip_metadata_api_check     = true
    skip_requesting_account_id  = true
  }
}

provider "aws" {
  s3_use_path_style           = true
  skip_credentials_validation = true
  skip_metadata_api_check     = true
  skip_requesting_account_id  = true
}

resource "aws_s3_bucket" "logs" {
  bucket = "BUCKET-logs"
}

resource "aws_s3_bucket_lifecycle_configuration" "logs" {
  bucket = aws_s3_bucket.logs.id
  rule {
    id     = "temporary"
    status = "Enabled"
    filter { prefix = "tmp/" }
    expiration { days = 7 }
  }
  rule {
    id     = "uploads"
    status = "Enabled"
    filter {}
    expiration { expired_object_delete_marker = false }
    abort_incomplete_multipart_upload { days_after_initiation = 2 }
  }
  rule {
    id     = "versions"
    status = "Enabled"
    filter {}
    expiration { expired_object_delete_marker = true }
    noncurrent_version_expiration {
      noncurrent_days           = 30
      newer_noncurrent_versions = 5
    }
  }
}

resource "aws_s3_bucket_server_side_encryption_configuration" "logs" {
  bucket = aws_s3_bucket.logs.id
  rule {
    apply_server_side_encryption_by_default { sse_algorithm = "AES256" }
  }
}

resource "aws_s3_bucket_versioning" "logs" {
  bucket = aws_s3_bucket.logs.id
  versioning_configuration { status = "Enabled" }
}

resource "aws_s3_bucket" "vault" {
  bucket              = "BUCKET-vault"
  object_lock_enabled = true
  force_destroy       = true
}

resource "aws_s3_bucket_object_lock_configuration" "vault" {
  bucket = aws_s3_bucket.vault.id
  rule {
    default_retention {
      mode  = "GOVERNANCE"
      years = 1
    }
  }
}
"""


def test_provider_manages_rules_versioning_and_locks(served, store, bucket, name, home):
    with S3GatewayProcess(served, "--encrypted-disks") as gateway, closing(boto(gateway.server)) as s3:
        states, vault = BucketClient(s3, name).set_status(), BucketClient(s3, f"{name}-vault")
        tofu = OpenTofu(gateway.server, home)
        (home / "main.tf").write_text(CONFIGURATION.replace("BUCKET", name))
        tofu("init")
        tofu("apply", "-auto-approve")
        assert store.bucket(f"{name}-logs").rules() == [
            Expiry("tmp/", days=7, id="temporary"),
            Expiry("", abort_uploads_days=2, id="uploads"),
            Expiry("", id="versions", noncurrent_days=30, keep_versions=5, delete_markers=True),
        ]
        applied = states.head_object(Key="state")["VersionId"]
        # `force_destroy` overcomes a retention or a legal hold, but not both on one version.
        vault.put("held", ObjectLockLegalHoldStatus="ON")
        vault.put_object_retention(Key="held", Retention={}, BypassGovernanceRetention=True)
        vault.put("x")
        assert vault.head_object(Key="x")["ObjectLockMode"] == "GOVERNANCE"
        tofu("plan", "-detailed-exitcode")  # It fails if anything reads back differently.
        tofu("destroy", "-auto-approve")
        assert len(json.loads(states.get("state", VersionId=applied))["resources"]) == 6
    assert json.loads(bucket.get("state"))["resources"] == []
    assert not {f"{name}-logs", vault.name} & {view.name for view in store.buckets()}
