from django.db import migrations, models


class Migration(migrations.Migration):
    initial = True

    operations = (
        migrations.CreateModel(
            name="OutboxRow",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("queue", models.CharField(max_length=401)),
                ("package_id", models.CharField(max_length=256, db_index=True)),
                ("package", models.BinaryField()),
                ("created_at", models.DateTimeField(auto_now_add=True)),
                ("error", models.TextField(null=True, blank=True)),
            ],
            options={"db_table": "wharf_outbox"},
        ),
    )
